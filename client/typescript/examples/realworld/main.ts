/** Serves the RealWorld API on `PORT`, with the cluster at `BOROUGH_ROUTER`. */

import { randomBytes } from "node:crypto";
import { Borough } from "borough-client";
import { createApp } from "./app.js";

const port = Number(process.env.PORT ?? 3000);
// Without a secret of its own, every restart ends all logins.
const secret = process.env.SECRET ?? randomBytes(32).toString("hex");

createApp(new Borough(), secret).listen(port, "127.0.0.1", (error) => {
  if (error) throw error;
  console.log(`ready: http://127.0.0.1:${port}/api`);
});

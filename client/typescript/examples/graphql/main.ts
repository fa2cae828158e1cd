/** Serves the graph on `PORT`, with the cluster at `BOROUGH_ROUTER`. */

import { Borough } from "borough-client";
import { serveGraph } from "./gateway.js";

const { url } = await serveGraph(new Borough(), Number(process.env.PORT ?? 4000));
console.log(`ready: ${url}`);

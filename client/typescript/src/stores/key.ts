/** Document ids for keys that come from clients. */

import { createHash } from "node:crypto";

/** A valid id for any strings, however long or odd. It also keeps session ids and addresses out of backups. */
export function hashKey(...parts: string[]): string {
  return createHash("sha256").update(JSON.stringify(parts)).digest("base64url");
}

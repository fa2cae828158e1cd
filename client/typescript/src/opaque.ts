/** Replaces diagnosis.ts in browsers, which do not tell a page why its request failed. */

import type { Diagnosis } from "./diagnosis.js";

export function diagnose(error: unknown): Diagnosis {
  return { reason: `(${String(error)})` };
}

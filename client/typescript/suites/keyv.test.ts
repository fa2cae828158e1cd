/** Keyv's own suite. */

import suite, { keyvIteratorTests } from "@keyv/test-suite";
import { Keyv } from "keyv";
import * as vitest from "vitest";
import { BoroughKeyvStore } from "../dist/stores/keyv.js";
import { startCluster } from "../dist/testing/index.js";

const cluster = await startCluster({ schema: "schema.toml" });
vitest.afterAll(() => cluster.stop());

suite(vitest, Keyv, () => new BoroughKeyvStore({ client: cluster.client, indexed: true }));
keyvIteratorTests(vitest, Keyv, () => new BoroughKeyvStore({ client: cluster.client }));

/** Better Auth's own suites. */

import * as suites from "@better-auth/test-utils/adapter";
import { afterAll } from "vitest";
import { boroughAdapter, migrate } from "../dist/stores/better-auth.js";
import { startCluster } from "../dist/testing/index.js";

const cluster = await startCluster();
afterAll(() => cluster.stop());
const { client } = cluster;

const { execute } = await suites.testAdapter({
  adapter: () => boroughAdapter({ client }),
  runMigrations: (auth) => migrate(auth, { client }),
  tests: [
    suites.normalTestSuite(),
    suites.transactionsTestSuite(),
    suites.authFlowTestSuite(),
    suites.caseInsensitiveTestSuite(),
    suites.joinsTestSuite(),
    suites.uuidTestSuite(),
    suites.numberIdTestSuite(),
  ],
});
execute();

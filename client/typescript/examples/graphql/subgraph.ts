/** Serves a subgraph, with new loaders for each request so that none sees another's cached reads. */

import { ApolloServer, type BaseContext } from "@apollo/server";
import {
  ApolloServerPluginInlineTraceDisabled,
  ApolloServerPluginLandingPageDisabled,
  ApolloServerPluginSchemaReportingDisabled,
  ApolloServerPluginUsageReportingDisabled,
} from "@apollo/server/plugin/disabled";
import { startStandaloneServer } from "@apollo/server/standalone";
import type { GraphQLSchema } from "graphql";

export interface Running {
  url: string;
  stop(): Promise<void>;
}

/** Nothing is reported to Apollo, or loaded from it. */
export const offline = () => [
  ApolloServerPluginInlineTraceDisabled(),
  ApolloServerPluginLandingPageDisabled(),
  ApolloServerPluginSchemaReportingDisabled(),
  ApolloServerPluginUsageReportingDisabled(),
];

export async function serveSubgraph(schema: GraphQLSchema, loaders: () => BaseContext): Promise<Running> {
  const server = new ApolloServer({ schema, plugins: offline() });
  const { url } = await startStandaloneServer(server, {
    listen: { host: "127.0.0.1", port: 0 },
    context: () => Promise.resolve(loaders()),
  });
  return { url, stop: () => server.stop() };
}

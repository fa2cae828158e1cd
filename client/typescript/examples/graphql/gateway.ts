/** Starts both subgraphs, and Apollo's federation gateway in front of them. */

import { ApolloGateway, IntrospectAndCompose } from "@apollo/gateway";
import { ApolloServer } from "@apollo/server";
import { startStandaloneServer } from "@apollo/server/standalone";
import type { Borough } from "borough-client";
import { serveProducts } from "./products.js";
import { serveReviews } from "./reviews.js";
import { offline, type Running } from "./subgraph.js";

export async function serveGraph(db: Borough, port: number): Promise<Running> {
  // Some versions of the gateway send anonymous usage metrics unless this is set.
  process.env.APOLLO_TELEMETRY_DISABLED = "true";
  const [products, reviews] = await Promise.all([serveProducts(db), serveReviews(db)]);
  const subgraphs = [
    { name: "products", url: products.url },
    { name: "reviews", url: reviews.url },
  ];
  const gateway = new ApolloGateway({ supergraphSdl: new IntrospectAndCompose({ subgraphs }) });
  const server = new ApolloServer({ gateway, plugins: offline() });
  const { url } = await startStandaloneServer(server, { listen: { host: "127.0.0.1", port } });
  async function stop(): Promise<void> {
    await server.stop();
    await Promise.all([products.stop(), reviews.stop()]);
  }
  return { url, stop };
}

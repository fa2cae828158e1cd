/** The products subgraph. All products that one request needs are read with one `batchGet`. */

import { buildSubgraphSchema } from "@apollo/subgraph";
import type { Borough } from "borough-client";
import DataLoader from "dataloader";
import { parse } from "graphql";
import { serveSubgraph, type Running } from "./subgraph.js";

interface Product {
  id: string;
  name: string;
}

interface Loaders {
  product: DataLoader<string, Product | null>;
}

const typeDefs = parse(`
  extend schema @link(url: "https://specs.apollo.dev/federation/v2.3", import: ["@key"])

  type Product @key(fields: "id") {
    id: ID!
    name: String!
  }

  type Query {
    product(id: ID!): Product
  }

  type Mutation {
    addProduct(name: String!): Product!
  }
`);

export function serveProducts(db: Borough): Promise<Running> {
  const products = db.collection<Product>("products");
  // One invalid key would fail the other reads of its batch.
  const load = ({ id }: { id: string }, { product }: Loaders) =>
    /^[\w-]{1,64}$/.test(id) ? product.load(id) : null;
  const resolvers = {
    Product: { __resolveReference: load },
    Query: { product: (_: unknown, key: { id: string }, loaders: Loaders) => load(key, loaders) },
    Mutation: {
      addProduct: async (_: unknown, { name }: { name: string }) =>
        (await products.create({ name })).data,
    },
  };
  const readAll = async (ids: readonly string[]) =>
    (await products.batchGet(ids)).map((doc) => doc?.data ?? null);
  const loaders = (): Loaders => ({ product: new DataLoader(readAll) });
  return serveSubgraph(buildSubgraphSchema([{ typeDefs, resolvers }]), loaders);
}

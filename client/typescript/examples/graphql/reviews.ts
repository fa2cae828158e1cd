/** The reviews subgraph. The reviews of all products in one request are found with one query. */

import { buildSubgraphSchema } from "@apollo/subgraph";
import { oneOf, type Borough } from "borough-client";
import DataLoader from "dataloader";
import { parse } from "graphql";
import { serveSubgraph, type Running } from "./subgraph.js";

interface Review {
  id: string;
  productId: string;
  text: string;
  createdAt: string;
}

interface Loaders {
  reviewsOf: DataLoader<string, Review[]>;
}

const typeDefs = parse(`
  extend schema @link(url: "https://specs.apollo.dev/federation/v2.3", import: ["@key"])

  type Review {
    id: ID!
    text: String!
    product: Product
  }

  type Product @key(fields: "id") {
    id: ID!
    reviews: [Review!]!
  }

  type Query {
    latestReviews(limit: Int! = 20): [Review!]!
  }

  type Mutation {
    addReview(productId: ID!, text: String!): Review!
  }
`);

export function serveReviews(db: Borough): Promise<Running> {
  const reviews = db.collection<Review>("reviews");
  const orderBy = { createdAt: "desc" } as const;
  const resolvers = {
    Review: { product: ({ productId }: Review) => ({ id: productId }) },
    Product: {
      reviews: ({ id }: { id: string }, _: unknown, { reviewsOf }: Loaders) => reviewsOf.load(id),
    },
    Query: {
      async latestReviews(_: unknown, { limit }: { limit: number }) {
        const { items } = await reviews.query({ orderBy, limit: Math.min(limit, 100) }).page();
        return items.map(({ data }) => data);
      },
    },
    Mutation: {
      addReview: async (_: unknown, review: Pick<Review, "productId" | "text">) =>
        (await reviews.create({ ...review, createdAt: new Date().toISOString() })).data,
    },
  };
  async function readAll(ids: readonly string[]): Promise<Review[][]> {
    const byProduct = new Map(ids.map((id) => [id, [] as Review[]]));
    const found = reviews.query({ where: { productId: oneOf(ids) }, orderBy, pageSize: 1000 });
    for await (const { data } of found) byProduct.get(data.productId)?.push(data);
    return ids.map((id) => byProduct.get(id) ?? []);
  }
  const loaders = (): Loaders => ({ reviewsOf: new DataLoader(readAll, { maxBatchSize: 500 }) });
  return serveSubgraph(buildSubgraphSchema([{ typeDefs, resolvers }]), loaders);
}

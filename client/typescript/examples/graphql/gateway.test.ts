import assert from "node:assert/strict";
import { after, test } from "node:test";
import { Borough } from "borough-client";
import { startCluster } from "borough-client/testing";
import { serveGraph } from "./gateway.js";

const cluster = await startCluster({ schema: new URL("schema.toml", import.meta.url) });
/** The path for each distinct request, so that retries are not counted. */
const sent = new Map<string, string>();
const db = new Borough({
  url: cluster.url,
  timeoutMs: 30_000,
  fetch(url, init) {
    sent.set(`${url} ${init.body}`, new URL(url).pathname);
    return fetch(url, init);
  },
});
const graph = await serveGraph(db, 0);
after(async () => {
  await graph.stop();
  await cluster.stop();
});

async function ask<R>(query: string, variables: object = {}): Promise<R> {
  sent.clear();
  const response = await fetch(graph.url, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify({ query, variables }),
  });
  const { data, errors } = (await response.json()) as { data: R; errors?: unknown };
  assert.equal(errors, undefined);
  return data;
}

test("a query across both subgraphs makes one request for each level", async () => {
  const [products, reviews] = [db.collection("products"), db.collection("reviews")];
  const numbers = Array.from({ length: 60 }, (_, n) => n + 10);
  await db.batchWrite([
    ...numbers.slice(0, 30).map((n) => products.op.put(`p${n % 30}`, { name: `Product ${n % 30}` })),
    ...numbers.map((n) =>
      reviews.op.put(`r${n}`, { productId: `p${n % 30}`, text: `${n}`, createdAt: `2000-${n}` }),
    ),
  ]);

  const { latestReviews } = await ask<{ latestReviews: unknown[] }>(
    "{ latestReviews(limit: 60) { text product { name reviews { text } } } }",
  );
  assert.equal(latestReviews.length, 60);
  assert.deepEqual(latestReviews[0], {
    text: "69",
    product: { name: "Product 9", reviews: [{ text: "69" }, { text: "39" }] },
  });
  assert.deepEqual([...sent.values()], ["/v1/reviews:query", "/v1/reviews:query", "/v1:batchGet"]);
});

test("writes are visible through the other subgraph, and odd ids find nothing", async () => {
  const { addProduct } = await ask<{ addProduct: { id: string } }>(
    'mutation { addProduct(name: "Lamp") { id } }',
  );
  await ask('mutation ($id: ID!) { addReview(productId: $id, text: "Bright") { id } }', addProduct);
  const found = await ask(
    `query ($id: ID!) {
      lamp: product(id: $id) { name reviews { text } }
      missing: product(id: "missing") { name }
      dot: product(id: ".") { name }
      empty: product(id: "") { name }
    }`,
    addProduct,
  );
  const lamp = { name: "Lamp", reviews: [{ text: "Bright" }] };
  assert.deepEqual(found, { lamp, missing: null, dot: null, empty: null });
  assert.deepEqual([...sent.values()], ["/v1:batchGet", "/v1/reviews:query"]);
});

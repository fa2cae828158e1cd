// Derives a router's error rate and latency from two scrapes of its Prometheus metrics.

/** Sums the data routes, leaving out the console's own polling. @param {string} text @param {number} at @returns {Scrape} */
export function parseScrape(text, at) {
  const scrape = { process: /^process_start_time_seconds (.*)/m.exec(text)?.[1] ?? "", at, errors: 0, buckets: new Map() };
  for (const [, name, labels, value] of text.matchAll(/^borough_router_(\w+)\{(.*)\} (\S+)$/gm)) {
    if (/route="(admin|other)"/.test(labels)) continue;
    if (name === "requests_total" && /status="5(?!07)/.test(labels)) scrape.errors += Number(value);
    if (name === "request_duration_seconds_bucket") {
      const bound = Number(/le="(.*?)"/.exec(labels)?.[1]) || Infinity;
      scrape.buckets.set(bound, (scrape.buckets.get(bound) ?? 0) + Number(value));
    }
  }
  return scrape;
}

/**
 * Errors per second, and the 99th percentile in milliseconds, interpolated within its bucket.
 * @param {Scrape} before @param {Scrape} after @returns {{ errors?: number, p99?: number }}
 */
export function between(before, after) {
  const counts = [...after.buckets].map(([bound, count]) => [bound, count - (before.buckets.get(bound) ?? 0)]);
  const errors = ((after.errors - before.errors) * 1000) / (after.at - before.at);
  const rank = (counts.at(-1)?.[1] ?? 0) * 0.99;
  if (errors < 0 || rank < 0) return {};
  if (rank === 0) return { errors };
  const index = counts.findIndex(([, count]) => count >= rank);
  const [[low, below], [high, within]] = [counts[index - 1] ?? [0, 0], counts[index]];
  return { errors, p99: 1000 * (high === Infinity ? low : low + ((high - low) * (rank - below)) / (within - below)) };
}

/** The client's limits and intervals. Bundlers inline them only while this module imports nothing. */

// Requests and retries
/** Timers overflow above this. */
export const TIMER_MAX_MS = 2_147_483_647;
/** To each router, besides those of long polls and leases. */
export const CONNECTIONS_MAX = 64;
export const PAUSE_MIN_MS = 20;
export const PAUSE_MAX_MS = 1000;
/** A key has at most 256 bytes, and this leaves room for the number of a part. */
export const KEY_PREFIX_MAX = 240;
/** The pause before a failed router is probed. It doubles with each failure. */
export const PROBE_PAUSE_MIN_MS = 1000;
export const PROBE_PAUSE_MAX_MS = 10_000;
/** No longer than the pause that follows a probe. */
export const PROBE_MS = 2000;
export const UNFOLLOW_MS = 10_000;
export const ATTEMPT_MIN_MS = 100;
export const ROUTER_TIMEOUT_MAX_MS = 60_000;
/** Attempts for each router that may reach the wrong kind of server before the call fails. */
export const WRONG_SERVER_ATTEMPTS = 3;
export const DOUBTED_KEYS_MAX = 10_000;
export const SESSION_SHARDS_MAX = 256;

// Batches, writes and queries
export const BATCH_ITEMS_MAX = 100;
/** The limit of a request, less room for the envelope. */
export const BATCH_BYTES_MAX = (8 << 20) - 1024;
export const PARALLEL_READS = 4;
export const PATH_BYTES_MAX = 128;
export const URL_FILTER_BYTES_MAX = 4096;
/** Leaves most of a condition's 64 comparisons to the caller. */
export const TAILS_MAX = 16;
export const PAGE_SIZE_MAX = 1000;
/** The keys that one iteration of a query remembers. */
export const SEEN_KEYS_MAX = 1_000_000;
/** A deeper value is written as JSON in the slower way. */
export const ORDINARY_DEPTH_MAX = 64;
/** A program does not arrive by chance at a stored number that reads with this many digits. */
export const TELLING_DIGITS = 15;

// Combined reads
export const LANES = 8;
export const LANE_MS = 50;
export const COMBINED_KEYS_MAX = 32;
/** A router fails the keys that it has not read by then, and returns the others. */
export const COMBINED_ROUTER_MS = 250;

// The cache
export const CACHE_WRITES_MAX = 10_000;
export const CACHE_ENTRY_BYTES = 512;
/** Routers take this many seconds, or more, for any age. */
export const LAG_SECONDS_MAX = 4_294_968;

// Watches and workers
export const POLL_WAIT_MS = 10_000;
export const RETRY_PAUSE_MS = 250;
export const EVENTS_MAX = 1000;
/** A worker that stops lets its pull finish, because jobs in an abandoned response would each lose an attempt. */
export const STOPPABLE_WAIT_MS = 1000;
export const BACKOFF_MIN_MS = 100;
export const BACKOFF_MAX_MS = 30_000;

/** A write's longer document is parsed only when it is read. */
export const EAGER_CHARS_MAX = 16_384;

//! Bounds of the contract. Bounds of a service's own queues live in that service's `limits`.

use std::time::Duration;

/// Longest id, in bytes of UTF-8.
pub const ID_BYTES_MAX: usize = 256;
/// Longest sort key, in bytes of UTF-8.
pub const SORT_BYTES_MAX: usize = 1024;
/// Largest document, in bytes of JSON as sent.
pub const DOCUMENT_BYTES_MAX: usize = 1 << 20;
/// Largest request body of a batch or a transaction, in bytes.
pub const BATCH_BYTES_MAX: usize = 8 << 20;
/// Deepest nesting of arrays and objects in a document or patch.
pub const DOCUMENT_DEPTH_MAX: usize = 100;
/// Most operations in `:batchGet` or `:batchWrite`.
pub const BATCH_ITEMS_MAX: usize = 100;
/// Most operations in `:transact`.
pub const TRANSACTION_OPS_MAX: usize = 1000;
/// Bytes that a transaction of more than [`BATCH_ITEMS_MAX`] operations may get, or read and write in one shard.
pub const TRANSACTION_STORED_BYTES_MAX: usize = 32 << 20;
/// Values in unique and global indexes that the documents of such a transaction may have.
pub const TRANSACTION_CLAIMS_MAX: usize = 10_000;
/// Documents that the deletions of one unit may delete or unset through references, in one shard.
pub const CASCADE_DOCUMENTS_MAX: usize = 1000;
/// Bytes of documents and index rows that they may read and write for that.
pub const CASCADE_BYTES_MAX: usize = 16 << 20;
/// The longest chain of cascades that a deletion in steps descends.
pub const CASCADE_DEPTH_MAX: usize = 10_000;
/// Largest answer of a router, in bytes: a `:batchGet` of the largest documents, each with what is said about it.
pub const ANSWER_BYTES_MAX: usize = BATCH_ITEMS_MAX * (DOCUMENT_BYTES_MAX + (16 << 10));
/// Items of a page unless `pageSize` says otherwise.
pub const PAGE_SIZE_DEFAULT: u32 = 100;
/// Largest page; a larger `pageSize` is refused.
pub const PAGE_SIZE_MAX: u32 = 1000;
/// Bytes of documents after which a page ends early.
pub const PAGE_BYTES_MAX: u32 = 8 << 20;
/// Longest `Idempotency-Key`, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;
/// Longest note kept with an idempotency key, in bytes.
pub const IDEMPOTENCY_NOTE_BYTES_MAX: usize = 64;
/// Longest bearer token, in bytes. A JWT that lists 200 group ids has about 12 KiB.
pub const BEARER_TOKEN_BYTES_MAX: usize = 16 << 10;
/// Tokens in the catalog, and in one router's settings.
pub const TOKENS_MAX: usize = 1000;
/// Revoked certificates in the catalog.
pub const REVOKED_CERTIFICATES_MAX: usize = 1000;
/// Collections that one catalog token may name. Tokens travel with the cluster map.
pub const TOKEN_COLLECTIONS_MAX: usize = 64;
/// Longest collection name, in bytes: `[a-z][a-z0-9_-]*`.
pub const COLLECTION_NAME_BYTES_MAX: usize = 64;
/// Most collections of a cluster.
pub const COLLECTIONS_MAX: usize = 10_000;
/// Most definitions in one change of the catalog.
pub const DEFINITIONS_AT_ONCE_MAX: usize = 5000;
/// Their size as they are sent, in bytes.
pub const DEFINITIONS_BYTES_MAX: usize = 1 << 20;
/// How many idempotency keys of admin changes the catalog keeps.
pub const ADMIN_KEYS_MAX: usize = 256;
/// Longest time to live.
pub const TTL_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// Most shards of a cluster.
pub const SHARDS_MAX: u32 = 16_384;
/// The largest limit factor: in a cluster that started small, the limits of the only shard are multiplied by this.
pub const LIMIT_FACTOR_MAX: u32 = 8;
/// Most replicas of a shard.
pub const REPLICAS_MAX: u32 = 7;
/// Largest gRPC message between our own processes, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Bytes of documents that one locked read may ask for. Its reply must fit into a message.
pub const LOCKED_READ_BYTES_MAX: usize = 48 << 20;
/// How long an idempotency key is remembered whatever the load, in stamped time.
pub const IDEMPOTENCY_RETENTION_MIN: Duration = Duration::from_secs(3600);
/// How long it is remembered while there is room.
pub const IDEMPOTENCY_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// How long a silent session is remembered; far above any deadline, so that no resent write outlives it.
pub const SESSION_RETENTION: Duration = Duration::from_secs(3600);
/// Longest deadline a caller may ask for.
pub const DEADLINE_MAX: Duration = Duration::from_secs(60);
/// Most subscriptions of a cluster.
pub const SUBSCRIPTIONS_MAX: usize = 256;
/// Most subscriptions of a collection.
pub const COLLECTION_SUBSCRIPTIONS_MAX: usize = 16;
/// Most consumers that a subscription names. They travel with the cluster map.
pub const CONSUMERS_MAX: usize = 32;
/// Longest name of a consumer, in bytes: `jwt:` and the 255 that OpenID Connect allows for `sub`.
pub const CONSUMER_BYTES_MAX: usize = 259;
/// Most nodes that a revival names. Every member probes each of them.
pub const LOST_NODES_MAX: usize = 1000;
/// Most events of a pull, and most ack ids of a request.
pub const PULL_EVENTS_MAX: usize = 1000;
/// Longest lease. Extensions can follow each other without limit.
pub const LEASE_MAX: Duration = Duration::from_secs(12 * 3600);
/// Longest pause between two deliveries of an event.
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);
/// Most indexes of a collection.
pub const INDEXES_MAX: usize = 16;
/// Most unique indexes of a collection.
pub const UNIQUE_INDEXES_MAX: usize = 8;
/// Most global indexes of a collection. One of them can have an array field.
pub const GLOBAL_INDEXES_MAX: usize = 4;
/// Most references of a collection.
pub const REFERENCES_MAX: usize = 8;
/// Most fields of an index.
pub const INDEX_FIELDS_MAX: usize = 4;
/// Longest index name, in bytes.
pub const INDEX_NAME_BYTES_MAX: usize = 64;
/// Largest total size of a document's values in one index, in bytes.
pub const INDEX_VALUE_BYTES_MAX: usize = 1024;
/// Longest field path, in bytes.
pub const FIELD_PATH_BYTES_MAX: usize = 128;
/// Most digits of an indexed number or a counter.
pub const NUMBER_DIGITS_MAX: usize = 40;
/// Most fields of an `add`.
pub const ADD_FIELDS_MAX: usize = 16;
/// Most arrays that one update changes.
pub const UPDATE_ARRAYS_MAX: usize = 16;
/// Most fields in the `set` of an update.
pub const UPDATE_SET_MAX: usize = 64;
/// Most values in one list of `append`, `addToSet` or `remove`.
pub const UPDATE_VALUES_MAX: usize = 1000;
/// Bytes of documents that a transaction's operations may return.
pub const RETURNED_BYTES_MAX: usize = 8 << 20;
/// Longest `filter` or `orderBy`, in bytes.
pub const FILTER_BYTES_MAX: usize = 4096;
/// Most `FIELD=VALUE` parameters in a URL, and most comparisons that are planned as a single range.
pub const FILTER_COMPARISONS_MAX: usize = 16;
/// Longest `filter` of `:query` or `if` of a write, in bytes.
pub const EXPRESSION_BYTES_MAX: usize = 64 << 10;
/// Most comparisons in one. An `IN` counts once.
pub const EXPRESSION_COMPARISONS_MAX: usize = 64;
/// Deepest nesting of parentheses and `NOT`.
pub const EXPRESSION_DEPTH_MAX: usize = 16;
/// Most values of an `IN`.
pub const IN_VALUES_MAX: usize = 1000;
/// Most characters between two `%` of a pattern, if one of them is the wildcard `_`.
pub const PATTERN_PART_CHARS_MAX: usize = 128;
/// Most rules of a collection.
pub const RULES_MAX: usize = 16;
/// Rules that one request changes: enough to replace each by one with another name.
pub const RULE_CHANGES_MAX: usize = 2 * RULES_MAX;
/// Longest rule or `where` of an index, in bytes.
pub const CONDITION_BYTES_MAX: usize = 4096;
/// Bytes of all of those in a cluster. They travel with the cluster map.
pub const CLUSTER_CONDITIONS_BYTES_MAX: usize = 4 << 20;
/// Most `fields` of a read.
pub const PROJECTION_FIELDS_MAX: usize = 64;
/// Most targets that the documents of one response may name for `expand`, counting repeats and nulls.
pub const EXPAND_TARGETS_MAX: usize = 10_000;
/// The JSON of those targets.
pub const EXPAND_BYTES_MAX: usize = 16 << 20;
/// Rows after which a `:query` ends its page, or refuses its `skip` or `totalSize`.
pub const QUERY_ROWS_MAX: u32 = 100_000;
/// Likewise, the bytes of documents. A document counts once for each field of a filter that is tested on it.
pub const QUERY_BYTES_MAX: u32 = 256 << 20;
/// Rows after which a `:query` that the nodes sort is refused.
pub const SORT_ROWS_MAX: u64 = 1_000_000;
/// Likewise, the bytes of documents, counted as for [`QUERY_BYTES_MAX`].
pub const SORT_BYTES_READ_MAX: u64 = 1 << 30;
/// The bytes of a sorted row's values that a page token can hold.
pub const SORT_RANK_BYTES_MAX: usize = 4096;
/// Most fields in the `groupBy` of an aggregate.
pub const GROUP_FIELDS_MAX: usize = 8;
/// Most values in its `select`.
pub const AGGREGATE_SELECT_MAX: usize = 16;
/// Longest name of one, in bytes.
pub const AGGREGATE_NAME_BYTES_MAX: usize = 160;
/// Most groups in the result of an aggregate.
pub const GROUPS_MAX: usize = 10_000;
/// Their memory, and also their JSON.
pub const AGGREGATE_BYTES_MAX: usize = 16 << 20;
/// The memory of all groups, if a `limit` returns only some.
pub const LIMITED_GROUPS_BYTES_MAX: usize = 256 << 20;
/// A node ends its reply when its groups take this much memory, and the reader asks for the rest.
pub const GROUPS_REPLY_BYTES_MAX: usize = 4 << 20;
/// What writes may replace in a shard while one count or aggregate reads it.
pub const MOMENT_BYTES_MAX: usize = 256 << 20;
/// Longest JSON of a value that `min` or `max` compares.
pub const AGGREGATE_VALUE_BYTES_MAX: usize = 16 << 10;
/// What one document may add to the groups of its array's elements. Each repeats the document's other values.
pub const ELEMENT_GROUPS_BYTES_MAX: usize = 1 << 20;
/// Places on either side of the point that the terms of a sum may use. Every double fits.
pub const SUM_PLACES_MAX: i32 = 400;
/// Most fields of a word search.
pub const WORD_FIELDS_MAX: usize = 4;
/// Most distinct words for which a document gets rows in a word index. It is part of the data format.
pub const INDEXED_WORDS_MAX: usize = 5000;
/// Likewise, the bytes of its text.
pub const INDEXED_TEXT_BYTES_MAX: usize = 256 << 10;
/// Most whole words of a search among which a node looks for the rarest.
pub const LOOKED_UP_WORDS_MAX: usize = 8;
/// Most partitions, or targets of a reference, whose rows a scan reads in place of its documents.
pub const SHORTCUT_KEYS_MAX: usize = 100;
/// Most indexes of a collection that have an array field or words.
pub const ARRAY_INDEXES_MAX: usize = 4;
/// Most distinct elements of an indexed array.
pub const ARRAY_ELEMENTS_MAX: usize = 100;
/// Likewise in a unique or global index, where each element needs a claim.
pub const UNIQUE_ARRAY_ELEMENTS_MAX: usize = 20;

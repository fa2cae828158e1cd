// The API's JSON types, as far as the console reads them. Used only by the type checker.
// They are global, so that the served files need no imports for them.

type Child = Node | string | number | false | null | undefined | Child[];
type Props = Record<string, string | number | boolean | undefined | ((event: any) => unknown)>;
type Values = Record<string, string>;
type Options = Record<string, unknown>;
type Action = () => unknown;
type Submit = (values: Values) => unknown;
interface Polled<T> { value?: T; error: string; poll(): Promise<void> }

/** Renders a page into `root`. The signal is aborted when the user leaves it. */
type Page = (root: HTMLElement, params: URLSearchParams, signal: AbortSignal) => void | Promise<void>;

type Changer = (method: string, path: string, body?: object, condition?: () => Values | Promise<Values>) => ReturnType<typeof JSON.parse>;
interface Call { method: string; path: string; headers?: Record<string, string>; body?: string }
interface Answer { response: Response; text: string }
/** A write whose outcome is unknown. `warned` is set once the user has agreed to go on with another. */
interface Attempt { key: string; at: number; warned?: boolean }
type Writer = <T>(request: Call, send: (request: Call) => Promise<T>) => Promise<T>;
interface Suggestion { suggestedIndex?: Pick<Index, "fields" | "where"> & { scope?: string }; suggestedName?: string; caveat?: string }
interface Problem extends Suggestion {
  status: number; type?: string; detail: string; outcome?: string; canScan?: boolean;
}
interface Key { collection: string; id: string; sort?: string }
interface Stored { text: string; etag: string; expires?: string }
interface Collection {
  name: string; sortKey?: boolean; defaultTtl?: string; requirePreconditions?: boolean;
  maxBytes?: number; maxPartitionBytes?: number; rules?: Values; restoring?: boolean; references?: Reference[];
}
interface Index {
  name: string; unique?: boolean; scope: string; where?: string; state: string; operation: string;
  fields: { field: string; type?: string; ignoreCase?: boolean; array?: boolean; descending?: boolean }[];
}
interface Reference { name: string; field: string; to: string; onDelete?: string; enforceAtOnce?: boolean; state: string; operation?: string }
interface HotKey extends Key { nodes: number[]; readsPerSecond: number; writesPerSecond: number }

interface Grant { rights: string[]; collections?: string[]; partition?: string }
interface Identity { name: string; rights: string[]; grants: Grant[]; tokensRequired: boolean }
interface Token extends Grant { name: string; created?: string; expires?: string; source: string }

interface Cluster {
  clusterId: string;
  replicationFactor: number;
  nodes: ClusterNode[];
  shards: Shard[];
  operations: Operation[];
  growth?: Growth;
  indexBuilds?: Values;
  backup?: { chain: string; cut: number; timeMs: number };
  standby?: Standby;
  erasedThrough?: string;
  conditions?: Condition[];
}

interface Growth { nodes: number[]; operations: string[]; bytesDone: number; bytesTotal: number; secondsLeft?: number; waits?: string }
interface Standby { state: string; primary: string; cut: number; timeMs: number; lagSeconds?: number }
interface Condition { kind: string; severity: string; subject: string; message: string; remedy: string }
interface Finding { check: string; level: string; problem?: string; fix?: string }
interface ClusterEvent { timeMs: number; kind: string; severity?: string; message: string }

interface Subscription {
  name: string; collection: string; types: string[]; maxAttempts: number | null; deadLetters: string | null;
  retryDelay: string; whenFull: string; whenIdle?: string; consumers?: string[]; notBefore?: string;
  backlog?: { events: number; bytes: number; leased: number; oldest: string | null; missing: number; unavailableShards: number; waiting?: number };
}

interface ClusterNode {
  id: number; addr: string; zone: string; version: string; state: string;
  replicas: number; leaders: number; bytes: number; diskFreeBytes: number; cache: { hitRatio: number };
}

interface Shard {
  id: number; range: string[]; leader: number | null; replicas: number[]; learners: number[]; state: string;
  keys: number; bytes: number; appliedIndex: number; readsPerSecond: number; writesPerSecond: number;
}

interface Operation {
  id: string; kind: string; state: string; node?: number; waits?: string; moves?: Move[];
  movesDone: number; movesTotal: number; bytesDone: number; bytesTotal: number; startedMs: number; endedMs?: number;
}

interface Move {
  shard: number | null; from: number | null; to: number | null; bytes: number; step: string; waits?: string;
}

interface Share { replicas: number; leaders: number }
interface Plan { moves: Move[]; transfers: number; bytes: number; nodes: { id: number; before: Share; after: Share }[] }
interface Sample { reads?: number; writes?: number; errors?: number; p99?: number }
interface Scrape { process: string; at: number; errors: number; buckets: Map<number, number> }

interface Draft { method: string; path: string; headers: string; body: string; status?: number }
interface Row { key: Key; fields: Map<string, string>; targets?: Map<string, Key[]> }
interface Rows { rows: Row[]; next?: string; warnings?: string[]; plan?: { index?: string; rowsRead: number; sorted?: boolean } }
interface QueryShape extends Suggestion { collection: string; shape: string; requests: number; totalMs: number; advice?: string; index?: string }

type Listing<T> = Polled<{ items: T[]; unreachable?: number[] }>;
type Findings = { findings: Finding[] };
type Advice = Pick<Condition, "severity" | "message" | "remedy">;
type ShardFigure = "keys" | "bytes" | "readsPerSecond" | "writesPerSecond";
type IndexField = Index["fields"][number];
type Source = "cluster" | "router" | "none";
type Search = Record<string, string | null | undefined>;
type Explain = (error: unknown) => Child;
type Ask = (verb: "query" | "aggregate", body: object) => Promise<string>;
type Format = (value: number) => string;

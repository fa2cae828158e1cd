// The API's JSON types, as far as the console reads them. Used only by the type checker.

export type Child = Node | string | number | false | null | undefined | Child[];
export type Props = Record<string, string | number | boolean | undefined | ((event: any) => unknown)>;

/** Renders a page into `root`. The signal is aborted when the user leaves it. */
export type Page = (root: HTMLElement, params: URLSearchParams, signal: AbortSignal) => void | Promise<void>;

export interface Request { method: string; path: string; headers?: Record<string, string>; body?: string }
export interface Problem { status: number; type?: string; detail: string; outcome?: string }
export interface Key { collection: string; id: string; sort?: string }
export interface Stored { text: string; etag: string; expires?: string }
export interface Collection {
  name: string; sortKey?: boolean; defaultTtl?: string; requirePreconditions?: boolean;
  maxBytes?: number; maxPartitionBytes?: number;
}
export interface Index {
  name: string; unique?: boolean; scope?: string; state: string;
  fields: { field: string; ignoreCase?: boolean; array?: boolean; descending?: boolean }[];
}
export interface HotKey extends Key { nodes: number[]; readsPerSecond: number; writesPerSecond: number }

export interface Grant { rights: string[]; collections?: string[]; partition?: string }
export interface Identity { name: string; rights: string[]; grants: Grant[]; tokensRequired: boolean }
export interface Token extends Grant { name: string; created?: string; expires?: string; source: string }

export interface Cluster {
  clusterId: string;
  replicationFactor: number;
  nodes: ClusterNode[];
  shards: Shard[];
  operations: Operation[];
  backup?: { chain: string; cut: number; timeMs: number };
  standby?: Standby;
  /** Absent while the meta leader runs an older release. */
  conditions?: Condition[];
}

export interface Standby { state: string; primary: string; cut: number; timeMs: number; lagSeconds?: number }
export interface Condition { kind: string; severity: string; subject: string; message: string; remedy: string }
export interface Finding { check: string; level: string; problem?: string; fix?: string }
export interface ClusterEvent { timeMs: number; kind: string; severity?: string; message: string }

export interface Subscription {
  name: string; collection: string; types: string[]; maxAttempts: number | null; deadLetters: string | null;
  retryDelay: string; whenFull: string; consumers?: string[]; notBefore?: string;
  backlog?: { events: number; bytes: number; leased: number; oldest: string | null; missing: number; unavailableShards: number; waiting?: number };
}

export interface ClusterNode {
  id: number; addr: string; zone: string; version: string; state: string;
  replicas: number; leaders: number; bytes: number; diskFreeBytes: number; cache: { hitRatio: number };
}

export interface Shard {
  id: number; range: string[]; leader: number | null; replicas: number[]; learners: number[]; state: string;
  keys: number; bytes: number; appliedIndex: number; readsPerSecond: number; writesPerSecond: number;
}

export interface Operation {
  id: string; kind: string; state: string; node?: number; waits?: string; moves?: Move[];
  movesDone: number; movesTotal: number; bytesDone: number; bytesTotal: number; startedMs: number; endedMs?: number;
}

export interface Move {
  shard: number | null; from: number | null; to: number | null; bytes: number; step: string; waits?: string;
}

export interface Share { replicas: number; leaders: number }
export interface Plan { moves: Move[]; transfers: number; bytes: number; nodes: { id: number; before: Share; after: Share }[] }
export interface Sample { reads?: number; writes?: number; errors?: number; p99?: number }

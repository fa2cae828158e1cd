# The cache inside a client. Bounds are long and the writes are the client's own, so no replica's lag matters.

- name: a read that allows staleness is served from the cache, and no other is
  client: &cached {cache_bytes: 1000000}
  steps:
    - &put {call: {op: put, collection: docs, id: $a, document: {n: 1}}, expect: {ok: {}}}
    - &miss
      call: &stale {op: get, collection: docs, id: $a, max_stale_seconds: 3600}
      expect: &old {ok: {document: {n: 1}}}
      requests: {headers: {cache-control: '|no-cache|max-stale=\d{1,3}'}}
    - store: {docs: [{id: $a, n: 2}]}
    - &hit {call: *stale, expect: *old, requests: {count: 0}}
    - {call: {op: get, collection: docs, id: $a}, expect: &new {ok: {document: {n: 2}}}}
    - {call: {with: *stale, max_stale_seconds: 0}, expect: *new}

- name: the replica gets half of the bound, and sessions do not use the cache
  client: *cached
  steps:
    - {call: {with: *stale, max_stale_seconds: 11}, expect: {ok: null}, requests: {headers: {cache-control: max-stale=5}}}
    - {with: *put, client: &session {session: ""}}
    - {call: *stale, client: *session, expect: *old}
    - call: *stale
      client: *session
      faults: [pass]
      requests: {headers: {cache-control: max-stale=3600, if-none-match: ""}}

- name: a copy that is too old is revalidated
  client: *cached
  steps:
    - *put
    - *miss
    - call: {with: *stale, max_stale_seconds: 0}
      faults: [lose-reply]
      expect: *old
      requests: {headers: {if-none-match: '".+"'}}
    - {call: {with: *stale, max_stale_seconds: 0}, expect: *old, requests: {last_status: 304}}
    - *hit

- name: every kind of write outdates the copy
  client: *cached
  steps:
    - *put
    - *miss
    - call: {op: put, collection: docs, id: $a, document: {n: 2}}
    - {call: *stale, expect: *new}
    - call: {op: patch, collection: docs, id: $a, merge: {n: 3}}
    - {call: *stale, expect: {ok: {document: {n: 3}}}}
    - call: &add {op: add, collection: docs, id: $a, field: n, amount: 1}
    - {call: *stale, expect: {ok: {document: {n: 4}}}}
    - call: {with: *add, op: edit}
    - {call: *stale, expect: {ok: {document: {n: 5}}}}
    - call: {op: modify, collection: docs, id: $a, field: n}
    - {call: *stale, expect: {ok: {document: {n: 6}}}}
    - call: {op: batch_write, collection: docs, writes: [*add]}
    - {call: *stale, expect: {ok: {document: {n: 7}}}}
    - call: {op: transact, writes: [*add, {op: put, collection: docs, id: $b, document: {}}]}
    - {call: *stale, expect: {ok: {document: {n: 8}}}}
    - call: {op: transact, id: $a, writes: [{op: add, collection: docs, field: n, amount: 1}]}
    - {call: *stale, expect: {ok: {document: {n: 9}}}}
    - call: {with: *add, op: update_many, where: [[id, "=", $a]]}
    - {call: *stale, expect: {ok: {document: {n: 10}}}}
    - call: {op: delete, collection: docs, id: $a}
    - {call: *stale, expect: {ok: null}}
    - call: {op: create, collection: docs, document: {id: $a, n: 1}}
    - *miss
    - *hit

- name: a write whose outcome is unknown outdates the copy
  client: *cached
  steps:
    - *put
    - *miss
    - call: {with: *add, deadline_ms: 3000}
      faults: [lose-reply, {do: unavailable, retry_after: 600}]
      expect: {error: {outcome: unknown}}
    - {call: *stale, expect: *new}

- name: deleting a partition outdates its items, and other writes do not
  client: *cached
  steps:
    - call: {op: put, collection: items, id: $a, sort: s, document: {n: 1}}
    - {call: &item {with: *stale, collection: items, sort: s}, expect: *old}
    - call: {op: put, collection: items, id: $a, sort: t, document: {}}
    - *put
    - {call: *item, expect: *old, requests: {count: 0}}
    - {call: {op: delete_all, collection: items, id: $a}, expect: {ok: 2}}
    - {call: *item, expect: {ok: null}}

- name: a deletion in any request outdates all documents of its id, because it can cascade
  client: *cached
  steps:
    - call: {op: put, collection: items, id: $a, sort: s, document: {n: 1}}
    - *put
    - {call: *item, expect: *old}
    - call: &delete {op: delete, collection: docs, id: $a}
    - &reread {call: *item, expect: *old, requests: {count: 1}}
    - *put
    - call: {op: batch_write, collection: docs, writes: [*delete]}
    - *reread
    - *put
    - call: {op: transact, writes: [*delete]}
    - *reread

- name: a read that a write has overtaken does not bring the old document back
  client: *cached
  steps:
    - *put
    - call: *stale
      faults: [{do: pass, then: [{meanwhile: *add}]}]
    - {call: *stale, expect: *new}

- name: a copy ends with its document
  client: *cached
  steps:
    - {call: {op: put, collection: docs, id: $a, document: {n: 1}, ttl_ms: 3000}, expect: {ok: {}}}
    - *miss
    - wait_ms: 3200
    - {call: *stale, expect: {ok: null}}

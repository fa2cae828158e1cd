# Deadlines, pauses, other servers' responses and several routers.

- name: the deadline ends a write whose reply never completes
  each: {fault: [stall, trickle]}
  steps:
    - &given {store: {docs: [{id: $a, n: 1}]}}
    - call: &short {op: add, collection: docs, id: $a, field: n, amount: 1, deadline_ms: 1500}
      faults: [{do: <fault>, always: true}]
      within_ms: 8000
      expect: {error: {outcome: unknown}}
    - stored: {docs: {$a: {n: 2}}}

- name: the deadline ends a read, and the router is told of it
  each: {fault: [swallow, trickle, lose-reply, unavailable]}
  steps:
    - *given
    - call: {op: get, collection: docs, id: $a, deadline_ms: 1000}
      faults: [{do: <fault>, always: true}]
      within_ms: 8000
      expect: {error: {outcome: not-applied}}
      requests: {at_most: 30, headers: {borough-timeout-ms: '\d{1,4}'}}

- name: a retry waits as long as Retry-After says
  catches: ignores-retry-after
  each: {fault: [too-many-requests, unavailable]}
  steps:
    - *given
    - call: &add {op: add, collection: docs, id: $a, field: n, amount: 1}
      faults: [{do: <fault>, retry_after: 2}]
      expect: {ok: {document: {n: 2}}}
      requests: {count: 2, pause_seconds: 1.95}

- name: Retry-After does not extend the deadline
  steps:
    - *given
    - call: *short
      faults: [{do: too-many-requests, retry_after: 600}]
      within_ms: 8000
      expect: {error: {outcome: not-applied}}
      requests: {count: 1}

- name: only a router can say that a document is absent
  steps:
    - {call: {op: get, collection: docs, id: $a}, expect: {ok: null}}
    - {call: {op: delete, collection: docs, id: $a}, expect: {ok: false}}
    - {call: {op: patch, collection: docs, id: $a, merge: {}}, expect: {error: {type: document-not-found}}}
    - {call: {op: get, collection: $none, id: $a}, expect: {error: {type: collection-not-found}}}
    - {call: {op: delete, collection: $none, id: $a}, expect: {error: {type: collection-not-found}}}

- name: another server's response is an error
  each:
    fault: [bare-404, bare-200]
    call:
      - {name: get, is: {op: get, collection: docs, id: $a}}
      - {name: delete, is: {op: delete, collection: docs, id: $a}}
      - {name: put, is: {op: put, collection: docs, id: $a, document: {}}}
      - {name: update by function, is: {op: modify, collection: docs, id: $a, field: n}}
  steps:
    - *given
    - call: {with: <call.is>, deadline_ms: 1000}
      faults: [{do: <fault>, always: true}]
      expect: {error: {type: null}}

- name: a read survives broken replies
  steps:
    - *given
    - call: {op: get, collection: docs, id: $a}
      faults: [lose-reply, cut-body, garble-body, garble-head, bare-502, deadline-exceeded]
      expect: {ok: {document: {n: 1}}}

- name: a problem type of a later release keeps its name and outcome
  steps:
    - call: *add
      faults: [of-a-later-release]
      expect: {error: {type: of-a-later-release, outcome: not-applied}}
      requests: {count: 1}

- name: a unique violation names its field
  schema: {collections: {$users: {indexes: {byEmail: {fields: [{field: email}], unique: true}}}}}
  steps:
    - store: {$users: [{id: a, email: x}]}
    - call: {op: put, collection: $users, id: b, document: {email: x}}
      faults: [lose-reply]
      expect: {error: {type: unique-violation, field: email, outcome: not-applied}}

- name: calls avoid routers that are down
  routers: [down, up, down]
  steps:
    - *given
    - {call: *add, expect: {ok: {document: {n: 2}}}}
    - {call: *add, expect: {ok: {document: {n: 3}}}}
    - {call: *add, faults: [lose-reply], expect: {ok: {document: {n: 4}}}}

- name: a write that reached no router is not applied
  routers: [down, down]
  steps:
    - {call: *short, within_ms: 8000, expect: {error: {outcome: not-applied}}}

- name: a router that hangs leaves time for another
  routers: [up, up]
  steps:
    - *given
    - {call: {with: *add, deadline_ms: 5000}, faults: [stall], expect: {ok: {document: {n: 2}}}}

- name: a frozen router costs one attempt, and then gets only probes until it answers one
  routers: [up, up, up]
  client: {token: bo_secret}
  steps:
    - *given
    - {call: &get {op: get, collection: docs, id: $a}, times: 3, requests: {count: 3}, probed: []}
    - frozen: [<router.1>]
    - {call: {with: *add, deadline_ms: 4000}, times: 3, expect: {ok: {document: {n: 4}}}, requests: {count: 4}}
    - call: *get
      for_ms: 2000
      expect: &read {ok: {document: {n: 4}}}
      requests: {routers: [<router.0>, <router.2>]}
      probed: [<router.1>]
    - frozen: []
    - {call: *get, for_ms: 6000, expect: *read, requests: {routers: [<router.0>, <router.1>, <router.2>]}}

- name: calls need no probe to find the router that is back, if all have failed
  routers: [up, up]
  steps:
    - *given
    - frozen: [<router.0>, <router.1>]
    - {call: {with: *get, deadline_ms: 600}, expect: {error: {outcome: not-applied}}}
    - frozen: [<router.0>]
    - {call: {with: *add, deadline_ms: 4000}, expect: {ok: {document: {n: 2}}}, requests: {at_most: 2}}
    - {call: *get, times: 3, requests: {routers: [<router.1>]}}

- name: a single router is not probed
  steps:
    - *given
    - {call: {with: *get, deadline_ms: 1500}, faults: [{do: lose-request, always: true}], probed: []}
    - {call: *get, expect: {ok: {document: {n: 1}}}, probed: []}

- name: every attempt carries the bearer token
  steps:
    - client: {token: bo_secret}
      call: {op: put, collection: docs, id: $a, document: {}}
      faults: [lose-reply, unavailable]
      expect: {ok: {created: true}}
      requests: {headers: {authorization: Bearer bo_secret}}

- name: a write applies once although the router has closed the idle connection
  steps:
    - *given
    - {call: *add, faults: [close], expect: {ok: {document: {n: 2}}}}
    - {call: *add, faults: [close], expect: {ok: {document: {n: 3}}}}
    - {call: *add, expect: {ok: {document: {n: 4}}}}
    - {call: *add, faults: [lose-reply], expect: {ok: {document: {n: 5}}}}

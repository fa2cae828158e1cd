# Pages and sessions.

- name: pages neither skip nor repeat
  schema: {collections: {$all: {indexes: {byNumber: {fields: [{field: n, type: number}]}}}}}
  steps:
    - store:
        $all: [{for: [25], repeat: {id: k#, n: "#"}}]
        items: [{for: [25], repeat: {id: $p, sort: s#, n: "#"}}]
    - call: {op: list, collection: $all, page_size: 4}
      faults: &faults [pass, lose-reply, pass, cut-body, garble-body, pass, unavailable]
      expect: {ok: {any_order: [{for: [25], repeat: {id: k#, n: "#"}}]}}
    - call: {op: list, collection: items, id: $p, page_size: 4, descending: true}
      faults: *faults
      expect: {ok: [{for: [24, -1, -1], repeat: {n: "#"}}]}
    - call: {op: query, collection: $all, where: [[n, ">=", 3], [n, "!=", 9]], order_by: n, descending: true, page_size: 4}
      faults: *faults
      expect: {ok: [{for: [24, 9, -1], repeat: {n: "#"}}, {for: [8, 2, -1], repeat: {n: "#"}}]}
    - {call: {op: count, collection: $all}, faults: [garble-body], expect: {ok: 25}}

- name: a document that moves to a later page appears once
  each: {order: [{name: unordered, call: {}}, {name: ordered, call: {order_by: n}}]}
  steps:
    - store: {counters: [{for: [5], repeat: {id: $#, tag: $, n: "#"}}]}
    - call: {with: <order.call>, op: query, collection: counters, where: [[tag, "=", $]], page_size: 2}
      faults: [pass, {first: [{store: {counters: [{id: $0000, tag: $, n: 10}, {id: $0001, tag: $, n: 11}]}}]}]
      expect: {ok: [{for: [5], repeat: {n: "#"}}]}

- name: a page that fails is an error, not the end
  steps:
    - store: {items: [{for: [5], repeat: {id: $p, sort: s#}}]}
    - call: {op: list, collection: items, id: $p, page_size: 2}
      faults: [pass, {do: bare-404, always: true}]
      client: {deadline_ms: 1500}
      expect: {error: {}}

- name: a session sends what it has seen, and another client can continue it
  steps:
    - client: &session {session: ""}
      call: {op: put, collection: docs, id: $a, document: {n: 1}}
      faults: [lose-reply]
      expect: {ok: {}}
    - {client: *session, call: {op: session_token}, keep: token}
    - client: *session
      call: &get {op: get, collection: docs, id: $a}
      faults: [unavailable]
      expect: {ok: {document: {n: 1}}}
      requests: {headers: {borough-session: .+}}
    - client: {session: <token.ok>}
      call: *get
      expect: {ok: {document: {n: 1}}}
      requests: {headers: {borough-session: <token.ok>}}
    - {call: *get, expect: {ok: {}}, requests: {headers: {borough-session: "", cache-control: "|no-cache"}}}

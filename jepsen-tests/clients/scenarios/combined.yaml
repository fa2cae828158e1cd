# Concurrent reads by key, which leave in batches. The fault `locks` keeps a busy machine from failing a batch.

- name: a combined read returns what a lone one does
  combines: true
  steps:
    - store:
        docs: [{for: [100], repeat: {id: $#, n: "#"}}]
        items: [{id: $p, sort: own, n: 1}]
    - store_text:
        docs/$plain?ttl=3600s: '{"big":18446744073709551615,"text":"é\n"}'
        docs/$spaced: " {\n \"n\": 1.5 }\n"
        docs/$empty: "{}"
        docs/$a%2Fb%3Ac: '{"sort":1}'
        items/$p/added: '{"n":2}'
        items/$p/other: '{"n":3,"id":null}'
    - call: {op: together, calls: [&plain {op: get, collection: docs, id: $plain}]}
      expect: {ok: [{ok: {document: {id: $plain, big: 18446744073709551615}}}]}
      requests: {count: 1, to: ^GET}
    - {call: *plain, keep: plain}
    - call:
        op: together
        calls:
          - {for: [100], repeat: {op: get, collection: docs, id: $#}}
          - {for: [2], repeat: *plain}
          - {op: get, collection: docs, id: $missing}
          - {op: get, collection: docs, id: $spaced}
          - {op: get, collection: docs, id: $empty}
          - {op: get, collection: docs, id: "$a/b:c"}
          - {op: get, collection: items, id: $p, sort: own}
          - {op: get, collection: items, id: $p, sort: added}
          - {op: get, collection: items, id: $p, sort: other}
      faults: [&locks {do: locks, to: ":batchGet", always: true}]
      requests: {at_most: 100}
      expect:
        ok:
          - {for: [100], repeat: {ok: {document: {id: $#, n: "#"}, expires: null}}}
          - {for: [2], repeat: <plain>}
          - {ok: null}
          - {ok: {document: {id: $spaced, n: 1.5}}}
          - {ok: {document: {id: $empty}}}
          - {ok: {document: {id: "$a/b:c", sort: 1}}}
          - {ok: {document: {id: $p, sort: own, n: 1}}}
          - {ok: {document: {id: $p, sort: added, n: 2}}}
          - {ok: {document: {id: null, sort: other, n: 3}}}

- name: a failed batch fails none of its reads
  combines: true
  each: {fault: [lose-reply, garble-body, bare-200, bare-404, unauthorized, unavailable, items-unavailable, items-unknown]}
  steps:
    - &store {store: {docs: [{for: [100], repeat: {id: $#, n: "#"}}]}}
    - call: {op: together, calls: [&reads {for: [100], repeat: {op: get, collection: docs, id: $#}}]}
      faults: [{do: <fault>, to: ":batchGet", always: true}]
      expect: {ok: [&found {for: [100], repeat: {ok: {document: {n: "#"}}}}]}

- name: a refused key fails only its own read
  combines: true
  steps:
    - *store
    - {call: &refused {op: get, collection: docs, id: $a, sort: unsorted}, expect: {error: {}}, keep: lone}
    - call: {op: together, calls: [*reads, *refused]}
      faults: [*locks]
      expect: {ok: [*found, {error: {type: <lone.error.type>, outcome: not-applied}}]}

- name: reads that are stuck, also on every connection, hold no others
  combines: true
  steps:
    - *store
    - call:
        op: together
        abandoned: [{for: [150], repeat: {op: get, collection: docs, id: $locked-#, deadline_ms: 60000}}]
        calls: [*reads]
      faults: [*locks, {do: swallow, to: ^GET .*locked, always: true}]
      requests: {to: ":batchGet", headers: {borough-timeout-ms: '\d{1,3}'}}
      expect: {ok: [*found]}

- name: a combined read keeps its own deadline
  combines: true
  steps:
    - *store
    - call: {op: together, calls: [*reads, {op: get, collection: docs, id: $locked, deadline_ms: 100}]}
      faults: [*locks, {do: swallow, to: ^GET .*locked, always: true, optional: true}]
      expect: {ok: [*found, {error: {outcome: not-applied}}]}

- name: combined reads keep their consistency levels and their session
  combines: true
  steps:
    - client: &session {session: ""}
      call: {op: put, collection: docs, id: $own, document: {n: 1}}
    - client: *session
      call: {op: together, calls: [{for: [100], repeat: {op: get, collection: docs, id: $own}}]}
      faults: [*locks]
      requests: {headers: {borough-session: .+}}
      expect: {ok: [{for: [100], repeat: {ok: {document: {n: 1}}}}]}
    - call: &mixed
        op: together
        calls:
          - {for: [100], repeat: {op: get, collection: docs, id: $fresh}}
          - {for: [100], repeat: {op: get, collection: docs, id: $stale, max_stale_seconds: 60}}
      faults: [*locks]
      requests: {to: fresh, headers: {cache-control: "", borough-session: ""}}
      expect: &missing {ok: [{for: [200], repeat: {ok: null}}]}
    - call: *mixed
      faults: [*locks]
      requests: {to: stale, headers: {cache-control: max-stale=60}}
      expect: *missing

# Batches of any length. Each item has an outcome of its own.

- name: a long batch reports each item in order
  catches: no-key
  steps:
    - store: {docs: [{for: [230], repeat: {id: $#, n: "#"}}]}
    - call:
        op: batch_write
        collection: docs
        writes:
          - {for: [120], repeat: {op: add, id: $#, field: n, amount: 1000}}
          - {op: add, id: $0120, field: n, amount: -121, at_least: 0}
          - {op: patch, id: $missing, merge: {}}
          - {for: [121, 229], repeat: {op: delete, id: $#}}
          - {op: put, id: $0229, document: {}, if_absent: true}
          - {op: put, id: $new, document: {n: 5}}
      faults: [lose-reply, pass, cut-body, deadline-exceeded]
      expect:
        ok:
          - {for: [120], repeat: {ok: true}}
          - {error: {type: out-of-bounds, outcome: not-applied}}
          - {error: {type: document-not-found, outcome: not-applied}}
          - {for: [108], repeat: {ok: true}}
          - {error: {outcome: not-applied}}
          - {ok: true}
    - stored: {docs: {$0000: {n: 1000}, $0119: {n: 1119}, $0120: {n: 120}, $0228: null, $0229: {n: 229}, $new: {n: 5}}}

- name: the writes to one document keep their order across requests
  steps:
    - store: {docs: [{id: $a}]}
    - call:
        op: batch_write
        collection: docs
        writes:
          - {for: [3], repeat: &append {op: edit, id: $a, append: {log: ["#"]}}}
          - {for: [100], repeat: {op: put, id: $#, document: {}}}
          - {for: [3, 6], repeat: *append}
      faults: [lose-request, delay]
      expect: {ok: [{for: [106], repeat: {ok: true}}]}
    - stored: {docs: {$a: {log: [{for: [6], repeat: "#"}]}}}

- name: the cluster bears out the outcome of every item
  each:
    faults:
      - [items-unavailable]
      - [items-unknown]
      - [lose-reply, items-unavailable]
      - [hold-request, items-unavailable]
      - [lose-reply, {do: items-unavailable, always: true}]
      - [pass, lose-reply, {do: unavailable, always: true}]
      - [pass, {do: unauthorized, always: true}]
  steps:
    - call:
        op: batch_write
        collection: docs
        deadline_ms: 2500
        writes: [{for: [110], repeat: {op: edit, id: $#, field: n, amount: 1, or_create: {}}}]
      faults: <faults>
      audited: true

- name: a long read keeps its order
  steps:
    - store: {docs: [{for: [0, 220], repeat: {id: $#, n: "#"}}]}
    - call: {op: batch_get, collection: docs, ids: [{for: [219, -1, -1], repeat: $#}, $missing, $0007]}
      faults: [cut-body, pass, garble-body]
      expect: {ok: [{for: [219, -1, -1], repeat: {document: {n: "#"}}}, null, {document: {n: 7}}]}

- name: an item that could not be read is not absent
  steps:
    - store: {docs: [{id: $a}]}
    - call: {op: batch_get, collection: docs, ids: [$a], deadline_ms: 1500}
      faults: [{do: items-unavailable, always: true}]
      expect: {error: {outcome: not-applied}}

- name: an empty batch sends nothing
  steps:
    - {call: {op: batch_write, collection: docs, writes: []}, expect: {ok: []}, requests: {count: 0}}
    - {call: {op: batch_get, collection: docs, ids: []}, expect: {ok: []}, requests: {count: 0}}

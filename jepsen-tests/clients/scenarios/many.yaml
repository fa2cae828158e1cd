# Writes to all documents that match a filter. They are not atomic, so their errors say how far they came.

- name: an update that moves documents ahead in the index changes each once
  catches: no-key
  steps:
    - &many {store: {counters: [{for: [110], repeat: {id: $#, tag: $, n: "#"}}]}}
    - call: &raise {op: update_many, collection: counters, where: &tagged [[tag, "=", $]], field: n, amount: 1000}
      faults_to: &writes ":(batchWrite|transact)"
      faults: [lose-reply, pass, cut-body]
      expect: {ok: 110}
    - stored: {counters: {$0000: {n: 1000}, $0099: {n: 1099}, $0109: {n: 1109}}}

- name: a document that has changed is written only if it still matches
  each:
    write:
      - {name: update, call: *raise, after: {$a: {n: 7}, $b: {n: 1007}, $c: {n: 1001}}}
      - {name: delete, call: {op: delete_many, collection: counters, where: *tagged}, after: {$a: {n: 7}, $b: null, $c: null}}
  steps:
    - store: {counters: [{id: $a, tag: $, n: 1}, {id: $b, tag: $, n: 1}, {id: $c, tag: $, n: 1}]}
    - call: <write.call>
      faults_to: *writes
      faults: [{first: [{store: {counters: [{id: $a, tag: $other, n: 7}, {id: $b, tag: $, n: 7}]}}]}]
      expect: {ok: 2}
    - stored: {counters: <write.after>}

- name: a failure halfway has the count, and an unknown outcome
  steps:
    - *many
    - call: {op: delete_many, collection: counters, where: *tagged}
      faults: [{to: ":query"}, {do: unauthorized, to: ":query", always: true}]
      expect: {error: {outcome: unknown, count: 50}}
    - stored: {counters: {$0049: null, $0050: {n: 50}}}

- name: a broken rule is named, and is not applied if nothing else was
  steps:
    - store: {counters: [{id: $a, tag: $, n: 1}]}
    - call: {with: *raise, amount: -2}
      faults_to: *writes
      faults: [lose-reply]
      expect: {error: {type: rule-violation, rule: positive, outcome: not-applied}}
    - stored: {counters: {$a: {n: 1}}}

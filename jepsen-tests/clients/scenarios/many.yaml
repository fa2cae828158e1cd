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

- name: a changed document is tested as the query tests it
  schema: {collections: {$people: &people {indexes: {byTeam: {fields: [{field: team}, {field: name, ignoreCase: true}]}}}}}
  each:
    write:
      - {name: update, call: *raise, after: {n: 1004}}
      - {name: delete, call: {op: delete_many}, after: null}
  steps:
    - store: {$people: [{id: a, team: x, name: Ann, n: 1}, {id: b, team: x, name: Ben, n: 1}]}
    - call: {with: <write.call>, collection: $people, where: [[team, "=", x], [name, "=", ann]]}
      faults_to: ":batchWrite"
      faults: [{for: [2, 5], repeat: {first: [{store: {$people: [{id: a, team: x, name: Ann, n: "#"}]}}]}}]
      expect: {ok: 1}
    - call: {with: <write.call>, collection: $people, where: [[team, "=", x], [name, "!=", ann]]}
      faults_to: ":batchWrite"
      faults:
        - first: [{store: {$people: [{id: b, team: x, name: Ben, n: 2}]}}]
        - first: [{store: {$people: [{id: b, team: x, name: ANN, n: 3}]}}]
      expect: {ok: 0}
    - stored: {$people: {a: <write.after>, b: {n: 3}}}

- name: a document that keeps changing is written, or else named
  schema: {collections: {$people: {with: *people, requirePreconditions: true}}}
  steps:
    - call: {with: &put {op: put, collection: $people, id: a, document: {team: x, name: Ann}}, if_absent: true}
    - call: {op: delete_many, collection: $people, where: [[team, "=", x], [name, "=", ann]], deadline_ms: 1000}
      faults: &overtaken [{to: ":batchWrite", always: true, first: [{meanwhile: {with: *put, if_match: "*"}}]}]
      expect: {error: {type: precondition-failed, outcome: not-applied, id: a}}
    - call: {op: delete_many, collection: $people, where: [[team, "=", x], [name, "=", Ann]]}
      faults: *overtaken
      expect: {ok: 1}

- name: a document that others move to an earlier page is still found
  steps:
    - *many
    - call: *raise
      faults_to: *writes
      faults: [pass, {first: [{store: {counters: [{id: $0070, tag: $, n: 0}]}}]}]
      expect: {ok: 110}
    - stored: {counters: {$0000: {n: 1000}, $0070: {n: 1000}}}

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
      expect: {error: {type: rule-violation, rule: positive, outcome: not-applied, id: $a}}
    - stored: {counters: {$a: {n: 1}}}

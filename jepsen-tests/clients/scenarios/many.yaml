# Writes to all documents that match a filter. The first request finds them, and the others are its steps.

- name: an update that moves documents ahead in the index changes each once
  catches: no-key
  each:
    fault: [lose-reply, cut-body, deadline-exceeded, hold-request]
  steps:
    - store: {counters: [{for: [110], repeat: {id: $#, tag: $, n: "#"}}]}
    - call: &raise {op: update_many, collection: counters, where: &tagged [[tag, "=", $]], field: n, amount: 1000}
      faults: [<fault>, pass, <fault>]
      expect: {ok: 110}
    - stored: {counters: {$0000: {n: 1000}, $0099: {n: 1099}, $0109: {n: 1109}}}

- name: all steps are sent, and their counts add up
  steps:
    - store: {counters: [{for: [1010], repeat: {id: $#, tag: $, n: "#"}}]}
    - {call: *raise, faults: [pass, pass, lose-reply], expect: {ok: 1010}}
    - stored: {counters: {$0000: {n: 1000}, $0500: {n: 1500}, $1009: {n: 2009}}}
    - call: &delete {op: delete_many, collection: counters, where: *tagged}
      faults: [pass, pass, &refused {do: unauthorized, always: true}]
      expect: {error: {type: unauthorized, outcome: unknown}}

- name: a document that has changed is written only if it still matches
  each:
    write:
      - {name: update, call: *raise, after: {$a: {n: 7}, $b: {n: 1007}, $c: {n: 1000}}}
      - {name: delete, call: *delete, after: {$a: {n: 7}, $b: null, $c: null}}
  steps:
    - store: {counters: [{id: $a, tag: $, n: 1}, {id: $b, tag: $, n: 1}, {id: $c, tag: $, n: 1}]}
    - call: <write.call>
      faults: [{then: [{store: {counters: [{id: $a, tag: $other, n: 7}, {id: $b, tag: $, n: 7}, {id: $c, tag: $, n: 0}]}}]}]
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
      faults: [{then: [{store: {$people: [{id: a, team: x, name: ANN, n: 4}]}}]}]
      expect: {ok: 1}
    - call: {with: <write.call>, collection: $people, where: [[team, "=", x], [name, "!=", ann]]}
      faults: [{then: [{store: {$people: [{id: b, team: x, name: ANN, n: 3}]}}]}]
      expect: {ok: 0}
    - stored: {$people: {a: <write.after>, b: {n: 3}}}

- name: a document that keeps changing is written
  schema: {collections: {$people: {with: *people, requirePreconditions: true}}}
  steps:
    - call: {with: &put {op: put, collection: $people, id: a, document: {team: x, name: Ann}}, if_absent: true}
    - call: {op: delete_many, collection: $people, where: [[team, "=", x], [name, "=", ann]]}
      faults: [{to: ":deleteMany", always: true, first: [{meanwhile: {with: *put, if_match: "*"}}]}]
      expect: {ok: 1}

- name: only a step can leave the outcome unknown
  steps:
    - &one {store: {counters: [{id: $a, tag: $, n: 1}]}}
    - {call: *raise, faults: [lose-reply, *refused], expect: {error: {outcome: not-applied}}}
    - {call: *raise, faults: [pass, *refused], expect: {error: {outcome: not-applied}}}
    - stored: {counters: {$a: {n: 1}}}
    - {call: *raise, faults: [pass, lose-reply, *refused], expect: {error: {outcome: unknown, count: 0, key: null}}}
    - stored: {counters: {$a: {n: 1001}}}

- name: a failure halfway has the count, and an unknown outcome
  steps:
    - store: {counters: [{id: $a, tag: $, n: 2}, {id: $b, tag: $, n: 3}]}
    - call: &lower {with: *raise, amount: -3}
      expect: {error: {type: rule-violation, outcome: unknown, count: 1, id: $a, key: null}}
    - stored: {counters: {$a: {n: 2}, $b: {n: 0}}}

- name: a broken rule is named, and is not applied if nothing else was
  steps:
    - *one
    - call: *lower
      faults: [pass, lose-reply]
      expect: {error: {type: rule-violation, rule: positive, outcome: not-applied, id: $a}}
    - stored: {counters: {$a: {n: 1}}}

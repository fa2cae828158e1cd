# References make the writes to one id depend on each other.

- name: a card that is moved before its list is deleted keeps its comment
  schema: &board
    collections:
      $lists: {sortKey: true}
      $cards: {sortKey: true, references: {list: {field: list, to: $lists, onDelete: cascade}}}
      $comments: {sortKey: true, references: {card: {field: card, to: $cards, onDelete: cascade}}}
  steps:
    - &filled
      store:
        $lists: [{id: $, sort: old}]
        $cards: [{id: $, sort: card, list: old}]
        $comments: [{id: $, sort: comment, card: card}]
    - call:
        op: batch_write
        writes:
          - {op: put, collection: $lists, id: $, sort: new, document: {}}
          - {op: put, with: &card {collection: $cards, id: $, sort: card}, document: {list: new}}
          - &delete {op: delete, collection: $lists, id: $, sort: old}
      faults: [lose-reply]
      expect: &all {ok: [{for: [3], repeat: {ok: true}}]}
    - {call: {op: list, collection: $comments, id: $}, expect: {ok: [{sort: comment}]}}

- name: a transaction keeps its order, and its own cascade is no conflict
  schema: *board
  steps:
    - *filled
    - call:
        with: &transaction {op: transaction, ids: [], field: n, reads: [*card]}
        writes: [*delete, {op: put, with: *card, sort: other, document: {list: old}}]
      expect: {error: {type: missing-reference, outcome: not-applied}}
    - call: {with: *transaction, writes: [*delete, {op: patch, with: *card, merge: {}}]}
      expect: {error: {type: precondition-failed, outcome: not-applied}}
      requests: {at_most: 10}
    - call: {with: *transaction, writes: [*delete, {op: put, with: *card, document: {}}]}
      expect: {error: {type: precondition-failed, outcome: not-applied}}
      requests: {at_most: 10}
    - call: {with: *transaction, writes: [*delete, {op: delete, with: *card}]}
      faults_to: ":transact"
      # Another writer's change is still a conflict, so a second request follows.
      faults: [{first: [{store: {$cards: [{id: $, sort: card, list: old, n: 1}]}}]}, pass]
      expect: {ok: 0}
    - {call: {op: list, collection: $comments, id: $}, expect: {ok: []}}

- name: a deletion does not overtake a write of its own request
  schema:
    collections:
      $folders:
        sortKey: true
        # The leader then takes several rounds for a batch.
        indexes: {byName: {fields: [{field: name}], unique: true}}
        references: {parent: {field: parent, to: $folders, onDelete: cascade}}
  steps:
    - store: {$folders: [{id: $, sort: old}, {id: $, sort: child, parent: old}]}
    - call:
        op: batch_write
        collection: $folders
        writes:
          - {op: put, id: $, sort: new, document: {}}
          - {op: patch, id: $, sort: child, merge: {parent: new}}
          - {op: delete, id: $, sort: old}
      expect: *all

- name: a deletion by filter removes a tree, up to a child that does not match
  schema:
    collections:
      $folders:
        sortKey: true
        indexes: &indexes {byTag: {fields: [{field: tag}]}}
        references:
          parent: {field: parent, to: $folders, onDelete: restrict}
          link: {field: link, to: $folders, onDelete: unset}
  steps:
    - store:
        $folders:
          - {id: $, sort: b, tag: x}
          - {id: $, sort: z, tag: x}
          - {for: [55], repeat: {id: $, sort: "a#", tag: x, parent: b, link: z}}
          - {for: [55], repeat: {id: $, sort: "c#", tag: x, parent: "a#"}}
          - {id: $, sort: kept, parent: c0007}
    - call: &many {op: delete_many, collection: $folders, where: [[tag, "=", x]]}
      expect: {error: {outcome: unknown, count: 109}}
    - {call: *many, expect: {error: {type: still-referenced, outcome: not-applied}}}
    # The lost attempt may have come further than its retry, which has changed nothing.
    - call: *many
      faults: [pass, lose-reply, pass, {do: unauthorized, always: true}]
      expect: {error: {outcome: unknown, count: 0}}
    - call: {op: delete, collection: $folders, id: $, sort: kept}
    - {call: *many, expect: {ok: 3}}

- name: a deletion by filter removes a tree that is too large for one cascade
  schema:
    collections:
      $folders: {sortKey: true, indexes: *indexes, references: {parent: {field: parent, to: $folders, onDelete: cascade}}}
  steps:
    - store: {$folders: [{id: $, sort: a, tag: x}, {for: [1001], repeat: {id: $, sort: "b#", tag: x, parent: a}}]}
    - call: {with: *many, where: [[tag, "=", x], [parent.tag, "!=", x]]}
      expect: {error: {type: bad-parameter, outcome: not-applied}}
    # Once the rest fits one cascade, that takes it, and is not counted.
    - call: *many
    - {call: *many, expect: {ok: 0}}
    - responses: {/v1/$folders:count: {count: 0}}

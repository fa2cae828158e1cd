# Transactions as functions. The function reads `ids`, adds up their `field`, and returns the sum. Its puts store that too.

- name: a conflict runs the function again, and a lost reply does not
  catches: no-if-match
  steps:
    - &given {store: {docs: [{id: $a, n: 1}, {id: $b, n: 2}]}}
    - call: &total
        op: transaction
        collection: docs
        ids: [$a, $b, $missing]
        field: n
        writes: [{op: put, id: $sum, document: {}}, {op: edit, id: $a, field: n, amount: 100}]
      faults_to: ":transact"
      faults: [{first: [{store: {docs: [{id: $b, n: 20}]}}]}, lose-reply, deadline-exceeded]
      expect: {ok: 21}
    - {stored: {docs: {$sum: {n: 21}, $a: {n: 101}}}, changes: {$sum: 1, $a: 2, $b: 2}}

- name: the commit checks an absence, also if nothing was written
  steps:
    - *given
    - call: {op: transaction, collection: docs, ids: [$a, $missing], field: n, writes: []}
      faults_to: ":transact"
      faults: [{first: [{store: {docs: [{id: $missing, n: 5}]}}]}]
      expect: {ok: 6}
    - changes: {$a: 1, $missing: 1}

- name: an unknown outcome never runs the function again
  catches: last-outcome
  steps:
    - *given
    - call: {with: *total, deadline_ms: 1500}
      faults_to: ":transact"
      faults: [lose-reply, {do: unavailable, always: true}]
      expect: {error: {outcome: unknown}}
    - stored: {docs: {$sum: {n: 3}, $a: {n: 101}}}

- name: a failure that no other writer caused ends the call
  each: {ids: [[$a], [$a, $missing]]}
  steps:
    - *given
    - call:
        op: transaction
        collection: docs
        ids: <ids>
        field: n
        writes: [{op: delete, id: $a}, {op: patch, id: $missing, merge: {}}]
      expect: {error: {outcome: not-applied}}
      # Running again until the deadline would take far more.
      requests: {at_most: 10}
    - stored: {docs: {$a: {n: 1}}}

- name: deleting a missing document is no failure
  each: {ids: [[$a], [$a, $missing]]}
  steps:
    - *given
    - call: {op: transaction, collection: docs, ids: <ids>, field: n, writes: [{op: delete, id: $a}, {op: delete, id: $missing}]}
      expect: {ok: 1}
    - stored: {docs: {$a: null}}

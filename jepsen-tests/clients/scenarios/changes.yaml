# Watches and workers.

- name: a watch resumes after each fault without a gap or a repeat
  catches: restarts-watch
  schema: &feed {collections: {$feed: {changes: {images: after}}}}
  steps:
    - store: {$feed: [{id: a, n: 1}]}
    - call: {op: watch, collection: $feed, from: oldest, count: 5}
      faults:
        - cut-body
        - pass
        - {do: lose-reply, first: [{store: {$feed: [{id: a, n: 2}]}}]}
        - garble-body
        - pass
        - {do: unavailable, first: [{store: {$feed: [{id: a, n: 3}, {id: a, n: 9007199254740993}]}}]}
        - {do: bare-502, first: [{store: {$feed: [{id: a, n: 5}]}}]}
      expect:
        ok:
          events:
            - {type: created, id: a, document: {n: 1}}
            - {type: replaced, document: {n: 2}}
            - {document: {n: 3}}
            - {document: {n: 9007199254740993}}
            - {document: {n: 5}}

- name: a watch from now keeps its start when a reply is lost
  schema: *feed
  steps:
    - store: {$feed: [{id: earlier}]}
    - call: {op: watch, collection: $feed, count: 1}
      faults: [pass, {do: lose-reply, first: [{store: {$feed: [{id: later}]}}]}]
      expect: {ok: {events: [{id: later}]}}

- name: a watch outlasts an outage that is longer than the deadline
  schema: *feed
  steps:
    - client: {deadline_ms: 1000}
      call: {op: watch, collection: $feed, count: 1}
      faults: [pass, {do: unavailable, retry_after: 2}, {first: [{store: {$feed: [{id: a}]}}]}]
      expect: {ok: {events: [{id: a}]}}

- name: a saved token continues a watch
  schema: *feed
  steps:
    - store: {$feed: [{id: a, n: 1}]}
    - call: {op: watch, collection: $feed, from: documents, count: 2}
      expect: {ok: {events: [{type: current, id: a}, {type: complete}]}}
      keep: first
    - store: {$feed: [{id: a, n: 2}]}
    - call: {op: watch, collection: $feed, token: <first.ok.token>, count: 1}
      expect: {ok: {events: [{type: replaced, document: {n: 2}}]}}

- name: a watch ends with an error that retrying cannot fix
  schema: {collections: {$silent: {}}}
  steps:
    - {call: {op: watch, collection: $silent, count: 1}, expect: {error: {type: changes-not-recorded}}}

- name: a worker extends its leases, and finishes its jobs when it is stopped
  catches: never-extends
  schema: &queue {collections: {$jobs: {}}, subscriptions: {$jobs: {collection: $jobs}}}
  steps:
    - store: {$jobs: [{id: a}]}
    - call: {op: work, subscription: $jobs, count: 1, lease_ms: 2400, handle_ms: 4000}
      expect: {ok: [{id: a, attempt: 1}]}
    - &done {responses: {/admin/v1/subscriptions/$jobs: {backlog: {events: 0}}}}

- name: a worker that is stopped finishes the jobs of its pull in flight
  schema: *queue
  steps:
    - store: {$jobs: [{id: a}]}
    # The second pull leases b, and its response is held until a's handler has stopped the worker.
    - call: {op: work, subscription: $jobs, count: 1, lease_ms: 600000, pause_ms: 1500}
      faults_to: ":pull"
      faults: [pass, {first: [{store: {$jobs: [{id: b}]}}], then: [{wait_ms: 2500}]}]
      expect: {ok: [{id: a, attempt: 1}, {id: b, attempt: 1}]}
    - *done

- name: a job that fails runs again
  schema: *queue
  steps:
    - store: {$jobs: [{id: a}]}
    - call: {op: work, subscription: $jobs, count: 1, lease_ms: 30000, failures: 2}
      expect: {ok: [{attempt: 1}, {attempt: 2}, {attempt: 3}]}
    - *done

- name: a worker survives lost replies
  schema: *queue
  steps:
    - store: {$jobs: [{id: a}]}
    - call: {op: work, subscription: $jobs, count: 1, lease_ms: 2400}
      faults:
        - {to: ":pull", do: unavailable}
        - {to: ":pull", do: garble-body}
        - {to: ":acknowledge", do: lose-request}
        - {to: ":acknowledge", do: lose-reply}
      expect: {ok: [{id: a, attempt: 2}]}
    - *done

- name: a worker ends with an error that retrying cannot fix
  steps:
    - {call: {op: work, subscription: $none, count: 1, lease_ms: 30000}, expect: {error: {type: not-found}}}

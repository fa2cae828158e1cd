# Following `Borough-Leader`. The proxy adds the header, and answers in the router's place so that no call is retried.
# A client stops following for only ten seconds, so the calls name a time: a busy machine then gets another try.

- name: calls follow the leader when it changes, and leave it when it fails
  routers: [up, up, up]
  client: &following {follow_leader: true}
  steps:
    - call: &get {op: get, collection: docs, id: $a, deadline_ms: 30000}
      faults: [&names {do: collection-not-found, always: true, headers: {borough-leader: <router.1>, borough-shard: "7"}}]
    - {call: *get, times: 3, faults: [&plain {do: collection-not-found, always: true}], requests: {routers: [<router.1>]}}
    - {call: *get, faults: [{with: *names, headers: {borough-leader: <router.2>, borough-shard: "7"}}]}
    - {call: *get, times: 3, faults: [*plain], requests: {routers: [<router.2>]}}
    - {call: *get, times: 3, faults: [unavailable, *plain], requests: {routers: &all [<router.0>, <router.1>, <router.2>]}}

- name: calls take turns while the shards have different leaders
  routers: [up, up, up]
  client: *following
  steps:
    - {call: *get, faults: [*names]}
    - {call: *get, faults: [{with: *names, headers: {borough-leader: <router.2>, borough-shard: "8"}}]}
    - {call: *get, times: 3, faults: [*names], requests: {routers: *all}}

- name: a leader that is down or not listed is not followed
  each: {state: [down, unlisted]}
  routers: [up, <state>, up]
  client: *following
  steps:
    - {call: *get, times: 6, faults: [*names], requests: {count: 6, routers: [<router.0>, <router.2>]}}

- name: a frozen leader is not followed again
  routers: [up, up, up]
  client: *following
  steps:
    - {call: *get, faults: [*names]}
    - frozen: [<router.1>]
    - {call: {with: *get, deadline_ms: 4000}, faults: [*plain], requests: {count: 2}}
    - wait_ms: 10000
    - {call: *get, times: 2, faults: [*plain], requests: {routers: [<router.0>, <router.2>]}}

- name: no leader is followed by default
  routers: [up, up, up]
  steps:
    - {call: *get, times: 4, faults: [*names], requests: {routers: *all}}

# Keys and values that break careless clients.

- name: a large integer survives
  each: {n: [9007199254740993, -9223372036854775807, 18446744073709551615]}
  steps:
    - {call: {op: put, collection: docs, id: $a, document: &document {tag: $, n: <n>, deep: [{n: <n>}], text: "12345678901234567890", half: 0.5}}, expect: {ok: {}}}
    - {call: {op: modify, collection: docs, id: $a, field: visits}, expect: {ok: {}}}
    - {call: {op: edit, collection: docs, id: $a, field: sum, amount: <n>}, expect: {ok: {document: {sum: <n>}}}}
    - stored: {docs: {$a: *document}}
    - {call: {op: get, collection: docs, id: $a}, expect: {ok: {document: *document}}}
    - {call: {op: batch_get, collection: docs, ids: [$a]}, expect: {ok: [{document: *document}]}}
    - {call: {op: query, collection: docs, where: [[tag, "=", $], [n, "=", <n>]]}, expect: {ok: [*document]}}

- name: a float survives a read and a write
  steps:
    - store: {docs: [{id: $a, x: &floats [0.9452706955539223, 0.9925434121760651]}]}
    - {call: {op: modify, collection: docs, id: $a, field: visits}, expect: {ok: {}}}
    - stored: {docs: {$a: {x: *floats, visits: 1}}}

- name: a dot or an empty key reaches no other resource
  each: {key: [".", "..", ""]}
  steps:
    - store: {docs: [{id: $a}], items: [{id: $p, sort: s}]}
    - {call: {op: get, collection: docs, id: <key>}, expect: &nothing {one_of: [{ok: null}, {error: {outcome: not-applied}}]}}
    - {call: {op: get, collection: items, id: $p, sort: <key>}, expect: *nothing}
    - {call: {op: list, collection: items, id: <key>}, expect: {one_of: [{ok: []}, &refused {error: {outcome: not-applied}}]}}
    - {call: {op: delete, collection: items, id: $p, sort: <key>}, expect: {one_of: [{ok: false}, *refused]}}
    - {call: {op: delete_all, collection: items, id: <key>}, expect: {one_of: [{ok: 0}, *refused]}}
    - {call: {op: get, collection: <key>, id: docs}, expect: *refused}
    - responses: {/v1/items/$p: {items: [{sort: s}]}}

- name: batches reach the keys that a path cannot hold
  schema: {collections: {$dots: {}}}
  steps:
    - call: {op: batch_write, collection: $dots, writes: [{op: put, id: ., document: {n: 1}}, {op: put, id: .., document: {n: 2}}]}
      expect: {ok: [{ok: true}, {ok: true}]}
    - {call: {op: batch_get, collection: $dots, ids: [.., .]}, expect: {ok: [{document: {n: 2}}, {document: {n: 1}}]}}

- name: any other key is only a key
  each: {key: ["$/../x", "$a:add", "$a?ttl=1s#b", "$%2F+ &=", "$é😀\\\t"]}
  steps:
    - {call: {op: put, collection: docs, id: <key>, document: {n: 1}}, expect: {ok: {created: true}}}
    - {call: {op: add, collection: docs, id: <key>, field: n, amount: 1}, expect: {ok: {document: {n: 2}}}}
    - stored: {docs: {<key>: {id: <key>, n: 2}}}
    - {call: {op: put, collection: items, id: <key>, sort: <key>, document: {}}, expect: {ok: {created: true}}}
    - {call: {op: list, collection: items, id: <key>}, expect: {ok: [{id: <key>, sort: <key>}]}}
    - {call: {op: delete_all, collection: items, id: <key>}, expect: {ok: 1}}

- name: a collection's name is no path
  steps:
    - store: {items: [{id: $p, sort: s}]}
    - {call: {op: get, collection: items/$p, id: s}, expect: {error: {outcome: not-applied}}}

- name: a value cannot change its filter
  each: {value: ['$" OR tag != "', '$\', '$\" OR tag:"x', "$') OR (1=1", "$\n\0 😀", "$&pageSize=0+%22"]}
  steps:
    - store: {docs: [{id: $a, tag: <value>, list: [<value>]}, {id: $b, tag: $, list: [$]}]}
    - {call: {op: query, collection: docs, where: [[tag, "=", <value>]]}, expect: {ok: [{id: $a}]}}
    - {call: {op: query, collection: docs, where: [[tag, in, [<value>, $other]]]}, expect: {ok: [{id: $a}]}}
    - {call: {op: query, collection: docs, where: [[tag, in, [<value>, $]], [list, contains, <value>]]}, expect: {ok: [{id: $a}]}}
    - {call: {op: count, collection: docs, where: [[tag, "=", <value>]]}, expect: {ok: 1}}

- name: a field's name cannot change its filter
  steps:
    - store: {docs: [{id: $a, tag: $, 'x = 1 OR "y"': 2}, {id: $b, tag: $, x: 1}]}
    - {call: {op: query, collection: docs, where: [[tag, "=", $], ['x = 1 OR "y"', "=", 2]]}, expect: {ok: [{id: $a}]}}

- name: special member names are only data
  steps:
    - {call: {op: put, collection: docs, id: $a, document: &odd {__proto__: {n: 9007199254740993}, constructor: 1, toJSON: 2}}, expect: {ok: {}}}
    - {call: {op: get, collection: docs, id: $a}, expect: {ok: {document: *odd}}}

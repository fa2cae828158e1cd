-- A `Declared` as JSON for each table in $1. Printing an expression briefly takes a reader's lock on its table.
SELECT json_build_object(
  'checks', ARRAY(
    SELECT json_build_array(conname, CASE WHEN to_json(k.*) ->> 'conenforced' IS DISTINCT FROM 'false'
      THEN pg_get_expr(conbin, conrelid) END)
    FROM pg_constraint k WHERE conrelid = wanted AND contype = 'c' ORDER BY conname),
  'indexes', (
    SELECT coalesce(json_object_agg(relname, json_build_array(
      ARRAY(SELECT pg_get_indexdef(indexrelid, n, false) FROM generate_series(1, indnkeyatts) n ORDER BY n),
      pg_get_expr(indpred, indrelid))), '{}')
    FROM pg_index JOIN pg_class x ON x.oid = indexrelid JOIN pg_am a ON a.oid = relam
    WHERE indrelid = wanted AND amname = 'btree' AND (indpred IS NOT NULL OR indexprs IS NOT NULL)),
  'foreign_text', ARRAY(
    SELECT attname FROM pg_attribute JOIN pg_collation c ON c.oid = attcollation
    WHERE attrelid = wanted AND (NOT collisdeterministic OR getdatabaseencoding() = 'SQL_ASCII'))
  )::text
FROM unnest($1::oid[]) WITH ORDINALITY AS tables (wanted, place) ORDER BY place

-- A hash of the catalog rows that catalog.sql reads, apart from rights. `xmin` changes with every update of a row.
-- A table counts by its values instead, because the fence's triggers update its row.
WITH schemas AS (SELECT oid, nspname FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'),
  relations AS (SELECT c.*, nspname FROM pg_class c JOIN schemas s ON s.oid = relnamespace)
SELECT coalesce(bit_xor(hashtextextended(version, 0)), 0) FROM (
  SELECT concat_ws(' ', 'class', oid, nspname, relname, relfilenode, relpersistence, relreplident) FROM relations
  UNION ALL SELECT concat_ws(' ', 'column', attrelid, attnum, xmin) FROM pg_attribute
    WHERE attnum > 0 AND attrelid IN (SELECT oid FROM relations WHERE relkind NOT IN ('i', 'I'))
  UNION ALL SELECT concat_ws(' ', 'index', indexrelid, xmin) FROM pg_index WHERE indrelid IN (SELECT oid FROM relations)
  UNION ALL SELECT concat_ws(' ', 'type', t.oid, nspname, t.xmin) FROM pg_type t JOIN schemas s ON s.oid = typnamespace
  UNION ALL SELECT concat_ws(' ', 'child', inhrelid, inhparent, xmin) FROM pg_inherits
  UNION ALL SELECT concat_ws(' ', 'not null', oid) FROM pg_constraint WHERE contype = 'n' AND NOT convalidated
  UNION ALL SELECT concat_ws(' ', 'label', oid, xmin) FROM pg_enum
) versions (version)

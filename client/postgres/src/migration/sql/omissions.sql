-- What a migration of the tables in $1 does not carry over: the table, or 0 for the database; whether it needs a decision;
-- the comment; and the foreign key, if it is about one. What can become a rule is left to `Declared`. It takes no lock.
WITH RECURSIVE parts AS (
  SELECT c.oid, t.oid AS root, format('%s.%I', t.relnamespace::regnamespace, t.relname) AS root_name,
    CASE WHEN c.oid <> t.oid THEN format(' of partition %s', c.oid::regclass) END AS place
  FROM pg_class c JOIN pg_class t ON t.oid = coalesce(pg_partition_root(c.oid), c.oid)
  WHERE c.relkind IN ('r', 'p') AND t.oid = ANY ($1::oid[])
), constraints AS (
  SELECT c.*, root, root_name, place, to_json(c) ->> 'conperiod' = 'true' AS has_period
  FROM parts p JOIN pg_constraint c ON conrelid = p.oid WHERE conparentid = 0 AND coninhcount = 0
), columns AS (
  SELECT a.*, root, root_name FROM parts p JOIN pg_attribute a ON attrelid = p.oid
  WHERE p.oid = root AND attnum > 0 AND NOT attisdropped
), types (root, oid) AS (
  SELECT root, atttypid FROM columns
  UNION SELECT root, typbasetype FROM types JOIN pg_type USING (oid) WHERE typtype = 'd'
), indexes AS (
  SELECT i.*, relname, relispartition, root, place, to_json(i) ->> 'indnullsnotdistinct' = 'true' AS nulls_are_equal
  FROM parts p JOIN pg_index i ON indrelid = p.oid JOIN pg_class x ON x.oid = indexrelid
), features (root, is_warning, feature) AS (
  SELECT root, false, format('%s %I%s', CASE contype WHEN 'c' THEN 'check' ELSE 'exclusion' END,
    conname, place) FROM constraints WHERE contype = 'x' OR (contype = 'c' AND place IS NOT NULL)
  UNION SELECT root, true, format('WITHOUT OVERLAPS of %I on %s', conname, root_name)
    FROM constraints WHERE has_period AND contype IN ('p', 'u')
  UNION SELECT root, false, format('%s of %I%s', CASE attgenerated WHEN '' THEN 'default' ELSE 'formula' END, attname,
      CASE WHEN attgenerated <> '' AND attnotnull THEN ' (it is NOT NULL, so the application must compute and write it)' END)
    FROM columns WHERE atthasdef OR attidentity <> ''
  UNION SELECT root, false, format('NOT NULL of %I%s', a.attname, place)
    FROM parts p JOIN pg_inherits ON inhrelid = p.oid JOIN pg_attribute a ON a.attrelid = p.oid
      JOIN pg_attribute parent ON parent.attrelid = inhparent AND parent.attname = a.attname
    WHERE place IS NOT NULL AND a.attnotnull AND NOT parent.attnotnull
  UNION SELECT root, false, 'the bounds of the partitions (a document whose key fits no partition cannot go back)'
    FROM parts p JOIN pg_partitioned_table ON partrelid = p.oid WHERE partdefid = 0
  UNION SELECT root, false, 'the limits of '
      || string_agg(format('%I %s', attname, format_type(atttypid, atttypmod)), ', ' ORDER BY attnum)
    FROM columns JOIN pg_type t ON t.oid = atttypid WHERE atttypmod <> -1 OR typtype IN ('d', 'e') GROUP BY root
  UNION SELECT root, false, format('check %I of the domain %s', conname, contypid::regtype)
    FROM types t JOIN pg_constraint ON contypid = t.oid WHERE contype = 'c'
  UNION SELECT root, false, format('NOT NULL of the domain %s', oid::regtype) FROM types JOIN pg_type USING (oid) WHERE typnotnull
  UNION SELECT root, false, format('collation %s of %I', attcollation::regcollation, attname)
    FROM columns JOIN pg_collation c ON c.oid = attcollation WHERE collisdeterministic AND collname NOT IN ('default', 'C', 'POSIX')
  UNION SELECT root, indisunique, format('%sindex %I%s%s', CASE WHEN indisunique THEN 'unique ' END, relname, place,
      CASE WHEN NOT indisvalid THEN ' (it is invalid)' END)
    FROM indexes WHERE NOT relispartition AND (place IS NOT NULL OR NOT indisvalid)
  UNION SELECT root, false, format('NULLS NOT DISTINCT of %s', indexrelid::regclass)
    FROM indexes WHERE nulls_are_equal AND NOT relispartition
  UNION SELECT root, false, format('trigger %I%s', tgname, place)
    FROM parts p JOIN pg_trigger ON tgrelid = p.oid
    WHERE NOT tgisinternal AND tgparentid = 0 AND tgname !~ '^borough_migrate_'
  UNION SELECT root, false, format('policy %I%s', polname, place) FROM parts p JOIN pg_policy ON polrelid = p.oid
  UNION SELECT root, false, format('rule %I%s', rulename, place) FROM parts p JOIN pg_rewrite ON ev_class = p.oid
  UNION SELECT 0, false, format('%s %s', CASE relkind WHEN 'f' THEN 'foreign table' ELSE 'view' END, oid::regclass)
    FROM pg_class WHERE relkind IN ('v', 'm', 'f') AND oid >= 16384
  UNION SELECT 0, false, format('%s %s.%I', CASE prokind WHEN 'p' THEN 'procedure' ELSE 'function' END,
      pronamespace::regnamespace, proname)
    FROM pg_proc p WHERE oid >= 16384
      AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = p.tableoid AND objid = p.oid AND deptype IN ('e', 'i'))
  UNION SELECT 0, false, format('extension %I', extname) FROM pg_extension WHERE extname <> 'plpgsql'
  UNION SELECT 0, false, format('event trigger %I', evtname) FROM pg_event_trigger
  UNION SELECT 0, false, format('publication %I', pubname) FROM pg_publication WHERE pubname !~ '^borough_migrate_'
  UNION SELECT 0, false, 'large objects' WHERE EXISTS (SELECT FROM pg_largeobject_metadata)
  UNION SELECT 0, false, 'grants, column types, and the order of collations and enums (Borough sorts text by its bytes)'
), foreign_keys (root, oid, feature) AS (
  SELECT root, oid, format('foreign key %I%s', conname, place) FROM constraints WHERE contype = 'f'
  UNION SELECT p.root, c.oid, format('foreign key %I of %s, which will not stop or follow a delete here', conname, c.root_name)
    FROM constraints c JOIN parts p ON p.oid = confrelid WHERE p.root <> c.root
), warnings (root, root_name, warning) AS (
  SELECT root, root_name, format('if %s stays in PostgreSQL, its deletes and updates that cascade to a row here fail after '
      'the cutover. Migrate both, or drop the foreign key', confrelid::regclass)
    FROM constraints WHERE confrelid <> root AND (confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd'))
  UNION SELECT root, root_name, format('Borough does not compare the column %I by its collation %s. Keys are case-sensitive, '
      'and an index with ignoreCase ignores case but not accents', attname, c.oid::regcollation)
    FROM columns, LATERAL (SELECT attcollation UNION SELECT indcollation[n] FROM pg_index, generate_series(0, indnkeyatts - 1) n
      WHERE indrelid = attrelid AND indkey[n] = attnum) used (oid) JOIN pg_collation c USING (oid)
    WHERE NOT collisdeterministic
  UNION SELECT root, root_name, 'a logical subscription writes it, and fails from the cutover on. Drop that after the switch'
    FROM parts p JOIN pg_subscription_rel ON srrelid = p.oid
  -- This can be why a table is left out, so it is listed for the database.
  UNION SELECT 0, root_name, format('%I is NOT VALID, so %sthe way back rejects old rows that violate it. Correct them. '
      'Run: ALTER TABLE %s VALIDATE CONSTRAINT %1$I;', conname,
      CASE contype WHEN 'n' THEN 'its column cannot be in a key, and ' END, conrelid::regclass)
    FROM constraints WHERE contype IN ('c', 'n') AND NOT convalidated AND to_json(constraints) ->> 'conenforced' IS DISTINCT FROM 'false'
)
SELECT root::oid, is_warning, 'Not carried over: ' || feature, NULL::oid FROM features
UNION ALL SELECT root::oid, false, 'Not carried over: ' || feature, oid FROM foreign_keys
UNION ALL SELECT root::oid, true, format('Warning: %s: %s', root_name, warning), NULL FROM warnings
ORDER BY 1, 2, 3

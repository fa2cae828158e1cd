-- The sequences that the columns of the tables in $1 use. A column uses one if it owns it, or if its default names it.
-- Without a default of its own, it has that of its domain.
WITH defaults (attrelid, attnum, classid, objid, tree) AS (
  SELECT adrelid, adnum, tableoid, oid, adbin FROM pg_attrdef WHERE adrelid = ANY ($1)
  UNION ALL SELECT attrelid, attnum, t.tableoid, t.oid, typdefaultbin FROM pg_type t JOIN pg_attribute ON atttypid = t.oid
  WHERE typdefaultbin IS NOT NULL AND NOT atthasdef AND attrelid = ANY ($1)
), named AS MATERIALIZED (
  -- `nextval('s'::text)` records no dependency. 1574 is `nextval`, and with a table, `pg_get_expr` would lock it.
  SELECT attrelid, attnum, replace(replace(found[1], '"', ''), '''''', '''') AS name
  FROM defaults, regexp_matches(CASE WHEN tree::text LIKE '%:funcid 1574 %' THEN pg_get_expr(tree, 0) END,
    $$nextval\(\(+'((?:[^']|'')+)'::(?:text|character varying)\)$$, 'g') found
), uses (seqrelid, attrelid, attnum) AS (
  SELECT objid, refobjid, refobjsubid FROM pg_depend
  WHERE classid = 'pg_class'::regclass AND refclassid = classid AND refobjid = ANY ($1)
  UNION SELECT refobjid, attrelid, attnum FROM defaults JOIN pg_depend USING (classid, objid)
  WHERE refclassid = 'pg_class'::regclass
  -- The application's search path is unknown, so the table's schema comes first, and then `public`.
  UNION SELECT (
    SELECT c.oid FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid JOIN pg_namespace s ON s.oid = relnamespace
    WHERE lower(name) IN (lower(relname), lower(nspname || '.' || relname)) AND relpersistence <> 't'
    ORDER BY s.oid <> (SELECT relnamespace FROM pg_class WHERE oid = attrelid), nspname <> 'public',
      name NOT IN (relname, nspname || '.' || relname), c.oid LIMIT 1), attrelid, attnum FROM named)

-- A `Shape` as JSON for each quoted table name in $1, or null if it is no table. It takes no lock on the tables.
SELECT (SELECT json_build_object(
  'oid', c.oid::int8,
  'partitioned', c.relkind = 'p',
  'inherits', EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid OR (inhparent = c.oid AND c.relkind = 'r')),
  'columns', ARRAY(
    SELECT json_build_object(
      'name', a.attname, 'number', a.attnum, 'generated', a.attgenerated <> '',
      'required', a.attnotnull AND (a.attrelid, a.attnum) NOT IN (
        SELECT conrelid, conkey[1] FROM pg_constraint WHERE contype = 'n' AND NOT convalidated),
      'kind', format_type(base.oid, -1), 'category', base.typcategory)
    FROM pg_attribute a, LATERAL (
      WITH RECURSIVE types AS (
        SELECT oid, typbasetype, typcategory FROM pg_type WHERE oid = a.atttypid
        -- As a join, this would scan all types for each column.
        UNION ALL SELECT t.* FROM types, LATERAL (
          SELECT oid, typbasetype, typcategory FROM pg_type WHERE oid = types.typbasetype OFFSET 0) t)
      SELECT * FROM types WHERE typbasetype = 0) base
    WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum),
  'indexes', ARRAY(
    SELECT json_build_object(
      'oid', x.oid::int8, 'name', x.relname, 'primary', i.indisprimary, 'unique', i.indisunique, 'immediate', i.indimmediate,
      'identity', CASE WHEN c.relreplident = 'd' OR c.relkind = 'p' THEN i.indisprimary ELSE i.indisreplident END,
      'plain', i.indpred IS NULL AND i.indexprs IS NULL AND x.relam = (SELECT oid FROM pg_am WHERE amname = 'btree'),
      'descending', ARRAY(SELECT flags & 1 = 1 FROM unnest(i.indoption) flags),
      'columns', ARRAY(
        SELECT attname FROM generate_series(0, i.indnkeyatts - 1) n
        JOIN pg_attribute ON attrelid = c.oid AND attnum = i.indkey[n] ORDER BY n))
    FROM pg_index i JOIN pg_class x ON x.oid = i.indexrelid
    WHERE i.indrelid = c.oid AND i.indisvalid ORDER BY i.indisprimary DESC, i.indisunique DESC, x.relname),
  'parts', ARRAY(
    WITH RECURSIVE tree AS (
      SELECT c.oid, '' AS attached
      UNION ALL SELECT inhrelid, i.xmin::text FROM tree JOIN pg_inherits i ON inhparent = tree.oid)
    SELECT json_build_object(
      'name', format('%s.%I', p.relnamespace::regnamespace, p.relname),
      'storage', concat_ws(' ', p.oid, p.relfilenode, attached),
      'logged', p.relpersistence = 'p' AND p.relkind <> 'f',
      'publishable', current_setting('server_version_num')::int < 180000 OR p.relreplident <> 'f'
        OR NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = p.oid AND attgenerated <> '' AND NOT attisdropped),
      'grant', CASE
        WHEN NOT pg_has_role(p.relowner, 'USAGE') AND (SELECT rolsuper FROM pg_roles WHERE oid = p.relowner)
          THEN format('ALTER TABLE %s.%I OWNER TO %I', p.relnamespace::regnamespace, p.relname, current_user)
        WHEN NOT pg_has_role(p.relowner, 'USAGE') THEN format('GRANT %s TO %I', p.relowner::regrole, current_user)
        WHEN NOT has_schema_privilege(p.relnamespace, 'USAGE')
          THEN format('GRANT USAGE ON SCHEMA %s TO %I', p.relnamespace::regnamespace, current_user)
        WHEN NOT (has_table_privilege(p.oid, 'SELECT') AND has_table_privilege(p.oid, 'TRIGGER'))
          THEN format('GRANT SELECT, TRIGGER ON %s.%I TO %I', p.relnamespace::regnamespace, p.relname, current_user)
        WHEN row_security_active(p.oid) THEN format('ALTER ROLE %I BYPASSRLS', current_user) END,
      'identity', ARRAY(
        SELECT attname FROM pg_attribute WHERE attrelid = p.oid AND attnum > 0 AND (p.relreplident = 'f' OR EXISTS (
          SELECT FROM pg_index
          WHERE indrelid = p.oid AND indimmediate AND indisvalid AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])
            AND CASE p.relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END))
        ORDER BY attnum))
    FROM tree JOIN pg_class p USING (oid) ORDER BY p.oid),
  -- Renaming an enum's label or a composite type's member changes values without a write.
  'types', CASE WHEN EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND atttypid >= 16384) THEN hashtextextended(concat(
    ARRAY(SELECT enumlabel FROM pg_enum ORDER BY oid),
    ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = ANY (ARRAY(
      SELECT unnest(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'c' AND relpersistence <> 't'))
      UNION SELECT t.typrelid FROM pg_attribute JOIN pg_type used ON used.oid = atttypid
        JOIN pg_type t ON t.oid IN (used.oid, used.typelem) WHERE attrelid = c.oid
    )) ORDER BY attrelid, attnum)), 0) END
  )::text
  FROM pg_class c JOIN pg_namespace s ON s.oid = c.relnamespace
  WHERE s.nspname = (parse_ident(wanted))[1]::name AND c.relname = (parse_ident(wanted))[2]::name AND c.relkind IN ('r', 'p'))
FROM unnest($1::text[]) WITH ORDINALITY AS names (wanted, place) ORDER BY place

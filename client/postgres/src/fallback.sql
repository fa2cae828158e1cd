SELECT coalesce(json_object_agg(attname, json_build_object(
  'nullable_type', CASE WHEN is_strict THEN format_type(base, -1) ELSE format_type(atttypid, atttypmod) END,
  'default', CASE WHEN NOT is_json THEN format('(%s)::%s', pg_get_expr(tree, 0), format_type(atttypid, atttypmod)) END,
  'is_strict', is_strict,
  'is_constant', is_immutable AND concat(tree) !~ 'SQLVALUEFUNCTION|COERCEVIAIO')), '{}')::text
FROM pg_attribute JOIN pg_type t ON t.oid = atttypid LEFT JOIN pg_attrdef d ON (adrelid, adnum) = (attrelid, attnum),
  LATERAL (
    WITH RECURSIVE types AS (
      SELECT t.oid, t.typbasetype, t.typnotnull
      UNION ALL SELECT b.* FROM types, LATERAL (
        SELECT oid, typbasetype, typnotnull FROM pg_type WHERE oid = types.typbasetype OFFSET 0) b)
    SELECT min(oid) FILTER (WHERE typbasetype = 0) AS base, bool_or(typnotnull) OR EXISTS (
      -- A check says the same as NOT NULL if this is one of its terms.
      SELECT FROM (
        SELECT conbin, conrelid, 'VALUE' FROM pg_constraint WHERE contypid = ANY (ARRAY(SELECT oid FROM types WHERE typbasetype <> 0))
        UNION ALL SELECT conbin, conrelid, quote_ident(attname) FROM pg_constraint WHERE conrelid = attrelid AND attnum = ANY (conkey)
      ) checks (tree, relation, subject)
      WHERE tree::text ~ '^.(NULLTEST|BOOLEXPR :boolop (and|not :args ..NULLTEST)) '
        AND ARRAY[subject || ' IS NOT NULL', 'NOT ' || subject || ' IS NULL']
          && string_to_array(pg_get_expr(tree, relation, true), ' AND ')
    ) AS is_strict FROM types) domains,
  LATERAL (SELECT base IN ('json'::regtype, 'jsonb'::regtype) AS is_json, coalesce(adbin, typdefaultbin) AS tree) own,
  LATERAL (
    -- The next value of a sequence (function 1574) belongs to its counter.
    SELECT bool_and(provolatile = 'i') IS NOT FALSE AS is_immutable,
      bool_and(p.oid < 16384 AND p.oid <> 1574 AND has_function_privilege(p.oid, 'EXECUTE')) IS NOT FALSE AS is_built_in
    FROM regexp_matches(tree::text, 'funcid ([0-9]+)', 'g') found, LATERAL (
      SELECT oid, provolatile FROM pg_proc WHERE oid = found[1]::oid OFFSET 0) p) functions
WHERE attrelid = $1::text::regclass AND attnum > 0 AND attgenerated = '' AND (attnotnull OR is_strict)
  -- The role may lack the rights for other objects, which would fail every write and not only those that need the default.
  AND (is_json OR tree IS NOT NULL AND is_built_in
    AND NOT EXISTS (
      SELECT FROM pg_depend WHERE classid = coalesce(d.tableoid, t.tableoid) AND objid = coalesce(d.oid, t.oid)
        AND refclassid = 'pg_type'::regclass AND refobjid NOT IN (atttypid, t.typbasetype, base))
    -- A row trigger that fires before the sink's writes may fill in the null itself.
    AND NOT EXISTS (
      SELECT FROM pg_trigger WHERE tgenabled IN ('A', 'R') AND tgtype & 3 = 3
        AND $1::text::regclass IN (tgrelid, pg_partition_root(tgrelid))))

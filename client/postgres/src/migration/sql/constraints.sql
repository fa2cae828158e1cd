-- The constraints that the sink does not check on the tables in $1, each with a query for the rows that violate it.
-- That returns their number and an example. The last column says whether the constraint was ever validated.
WITH unchecked AS (
  SELECT k.*, (to_json(k.*) ->> 'conperiod')::boolean AS has_period,
    concat(CASE WHEN c.relkind <> 'p' THEN 'ONLY ' END, conrelid::regclass) AS own,
    concat(CASE WHEN p.relkind <> 'p' THEN 'ONLY ' END, confrelid::regclass) AS referenced
  FROM pg_constraint k JOIN pg_class c ON c.oid = conrelid LEFT JOIN pg_class p ON p.oid = confrelid
  WHERE conparentid = 0 AND (contype = 'f' OR (contype IN ('p', 'u', 'x') AND condeferrable))
    AND to_json(k.*) ->> 'conenforced' IS DISTINCT FROM 'false'
    AND ARRAY[coalesce(pg_partition_root(conrelid)::oid, conrelid), coalesce(pg_partition_root(confrelid)::oid, confrelid)] && $1)
SELECT format('foreign key %I of %s', conname, conrelid::regclass), (
  SELECT format(
    'SELECT count(*), min(ROW(%1$s)::text) FROM %2$s c WHERE num_nonnulls(%1$s) >= %3$s AND NOT EXISTS (SELECT FROM %4$s p WHERE %5$s %6$s)',
    string_agg(format('c.%I', c.attname), ', ' ORDER BY n), own, CASE confmatchtype WHEN 'f' THEN 1 ELSE count(*) END, referenced,
    string_agg(format('p.%I::%s OPERATOR(%s.%s) c.%I::%s %s',
      p.attname, format_type(oprleft, -1), oprnamespace::regnamespace, oprname, c.attname, format_type(oprright, -1),
      'COLLATE ' || nullif(p.attcollation, 0)::regcollation::text), ' AND '),
    min(format('HAVING c.%I <@ range_agg(p.%I)', c.attname, p.attname)) FILTER (WHERE has_period AND n = cardinality(conkey)))
  FROM generate_subscripts(conkey, 1) n JOIN pg_operator o ON o.oid = conpfeqop[n]
    JOIN pg_attribute c ON c.attrelid = conrelid AND c.attnum = conkey[n]
    JOIN pg_attribute p ON p.attrelid = confrelid AND p.attnum = confkey[n]), convalidated
FROM unchecked WHERE contype = 'f'
UNION ALL
SELECT format('constraint %I of %s', conname, conrelid::regclass), (
  SELECT format(
    'WITH r AS NOT MATERIALIZED (SELECT tableoid AS part, ctid AS place, %1$s FROM %2$s WHERE %3$s) ' || CASE
      -- Unlike a join, grouping finds equal nulls without comparing every pair of rows.
      WHEN conexclop IS NULL THEN 'SELECT coalesce(sum(n), 0)::int8, min(example) FROM (
        SELECT count(*) AS n, min(ROW(%4$s)::text) AS example FROM r c WHERE %6$L OR num_nulls(%4$s) = 0
        GROUP BY %4$s HAVING count(*) > 1) duplicates'
      ELSE 'SELECT count(*), min(ROW(%4$s)::text) FROM r c
        WHERE EXISTS (SELECT FROM r p WHERE (p.part, p.place) <> (c.part, c.place) AND %5$s)' END,
    string_agg(format('(%s) %s AS k%s',
      pg_get_indexdef(conindid, n, false), 'COLLATE ' || nullif(indcollation[n - 1], 0)::regcollation::text, n), ', '),
    own, coalesce(pg_get_expr(indpred, indrelid), 'true'), string_agg('c.k' || n, ', ' ORDER BY n),
    string_agg(format('p.k%1$s OPERATOR(%2$s.%3$s) c.k%1$s', n, oprnamespace::regnamespace, oprname), ' AND '),
    coalesce(to_json(i.*) ->> 'indnullsnotdistinct', 'false'))
  FROM generate_subscripts(conkey, 1) n LEFT JOIN pg_operator o ON o.oid = conexclop[n]), convalidated
FROM unchecked JOIN pg_index i ON indexrelid = conindid WHERE contype <> 'f'
ORDER BY 1

-- Each foreign key of the tables in $1 as JSON, with its columns in pairs. It takes no lock on the tables.
SELECT json_build_object(
  'oid', k.oid::int8, 'name', conname, 'table', conrelid::int8, 'target', confrelid::int8,
  'action', confdeltype, 'is_valid', convalidated,
  'columns', ARRAY(
    SELECT json_build_object(
      'own', c.attname, 'target', p.attname, 'is_cleared', confdelsetcols IS NULL OR c.attnum = ANY (confdelsetcols),
      'is_exact', NOT EXISTS (
        SELECT FROM pg_collation l WHERE l.oid IN (c.attcollation, p.attcollation) AND NOT collisdeterministic))
    FROM generate_subscripts(conkey, 1) n
      JOIN pg_attribute c ON c.attrelid = conrelid AND c.attnum = conkey[n]
      JOIN pg_attribute p ON p.attrelid = confrelid AND p.attnum = confkey[n]))::text
FROM pg_constraint k WHERE contype = 'f' AND conparentid = 0 AND conrelid = ANY ($1::oid[]) ORDER BY conname

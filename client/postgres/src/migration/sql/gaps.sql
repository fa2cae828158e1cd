-- The tables with the schemas in $1 and the names in $2 whose fence is not as fence.sql made it. It takes no lock on them.
WITH triggers AS (
  SELECT tgrelid, coalesce(pg_partition_root(tgrelid)::oid, tgrelid) AS root,
    -- 62 and 29 stand for the events of the statement trigger and of the row trigger.
    tgfoid IN ({raised}) AND tgenabled IN ('O', 'A') AND tgqual IS NULL AND tgattr = ''
      AND tgtype = CASE tgname WHEN '{object}' THEN 62 ELSE 29 END AS is_intact
  FROM pg_trigger WHERE tgname IN ('{object}', '{object}-rows'))
SELECT nspname, relname FROM pg_class c JOIN pg_namespace s ON s.oid = relnamespace
WHERE (nspname, relname) IN (SELECT * FROM unnest($1::name[], $2::name[])) AND relkind IN ('r', 'p')
  AND c.oid NOT IN (SELECT root FROM triggers GROUP BY root HAVING bool_and(is_intact) AND count(*) FILTER (WHERE tgrelid = root) = 2)
ORDER BY 1, 2

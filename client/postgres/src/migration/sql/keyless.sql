-- For each published table whose updates PostgreSQL refuses, the statement that stops publishing it. It locks no table.
WITH RECURSIVE tree (root, part) AS (
  SELECT prrelid, prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = '{object}'
  UNION ALL SELECT root, inhrelid FROM tree JOIN pg_inherits ON inhparent = part)
SELECT DISTINCT format('ALTER PUBLICATION {object} DROP TABLE ONLY %s', root::regclass)
FROM tree JOIN pg_class c ON c.oid = part
  LEFT JOIN pg_index ON indrelid = part AND indimmediate AND indisvalid
    AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END
WHERE (relreplident <> 'f' AND indrelid IS NULL)
  OR (current_setting('server_version_num')::int >= 180000 AND EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = part AND attgenerated <> '' AND NOT attisdropped
      AND (relreplident = 'f' OR attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1]))))

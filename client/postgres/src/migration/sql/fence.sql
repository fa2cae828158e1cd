-- Creates the fence's triggers on the tables in `borough.fencing`, or names a busy one in the error `lock_not_available`.
-- It runs in the server, so that no lock is held for a round trip, or while the client is stalled.
DO $$
DECLARE
  tables regclass[] := current_setting('borough.fencing');
  parts regclass[] := '{}';
  root regclass;
  part regclass;
  stale name;
  deadline timestamptz;
BEGIN
  -- This lock lets writes through, so it can wait until PostgreSQL has cancelled an autovacuum.
  SET LOCAL lock_timeout = '3s';
  FOREACH root IN ARRAY tables LOOP
    EXECUTE format('LOCK %s IN SHARE UPDATE EXCLUSIVE MODE', root);
  END LOOP;

  deadline := clock_timestamp() + ({budget_ms}) * interval '1 ms';
  FOREACH root IN ARRAY tables LOOP
    FOR part IN SELECT coalesce(relid, root) FROM (SELECT) one LEFT JOIN pg_partition_tree(root) ON true LOOP
      -- Only waiting counts against this timeout, so a free table is locked even after the deadline.
      PERFORM set_config('lock_timeout', greatest(1, extract(epoch FROM deadline - clock_timestamp()) * 1000)::int::text, true);
      EXECUTE format('LOCK ONLY %s IN SHARE ROW EXCLUSIVE MODE', part);
      parts := parts || part;
    END LOOP;
  END LOOP;

  -- A failed cutover leaves its triggers, and a table may have left the plan since.
  FOR root, stale IN SELECT tgrelid, tgname FROM pg_trigger
    WHERE tgfoid = '{object}.fence'::regproc AND tgparentid = 0 AND tgrelid <> ALL (parts::oid[])
  LOOP
    EXECUTE format('DROP TRIGGER %I ON %s', stale, root);
  END LOOP;

  -- A statement on a partition does not fire its parent's statement triggers.
  FOREACH part IN ARRAY parts LOOP
    EXECUTE format('CREATE OR REPLACE TRIGGER {object} BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON %1$s
      EXECUTE FUNCTION {object}.fence(); ALTER TABLE ONLY %1$s ENABLE ALWAYS TRIGGER {object}', part);
  END LOOP;
  -- Only row triggers fire for a logical subscription, and are copied to new partitions.
  FOREACH root IN ARRAY tables LOOP
    EXECUTE format('CREATE OR REPLACE TRIGGER "{object}-rows" AFTER INSERT OR UPDATE OR DELETE ON %1$s
      FOR EACH ROW EXECUTE FUNCTION {object}.fence(); ALTER TABLE %1$s ENABLE ALWAYS TRIGGER "{object}-rows"', root);
  END LOOP;
-- A timeout that coincides with the grant of its lock can be reported as a cancellation.
EXCEPTION WHEN lock_not_available OR deadlock_detected OR query_canceled THEN
  RAISE lock_not_available USING
    SCHEMA = (SELECT nspname FROM pg_class c JOIN pg_namespace s ON s.oid = relnamespace WHERE c.oid = root),
    TABLE = (SELECT relname FROM pg_class WHERE oid = root);
END $$

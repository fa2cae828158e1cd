-- Whoever alters a table need not own the publication, so the function has its owner's rights. It reads only the catalog.
CREATE SCHEMA "{object}-guard";
CREATE FUNCTION "{object}-guard".guard() RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  command text;
  fence oid;
  added oid[];
  detached oid[];
  harmed text;
BEGIN
  -- Raising a fence alters every table while writes wait.
  IF current_setting('borough.fencing', true) <> '' THEN RETURN; END IF;

  -- The command may drop or replace the function, and then nothing else tells that the fence was raised.
  IF TG_EVENT = 'ddl_command_start' THEN
    PERFORM set_config('borough.{object}', concat(({raised})), true);
    RETURN;
  END IF;

  IF TG_EVENT = 'ddl_command_end' AND TG_TAG ~ '^(ALTER TABLE|DROP (?!TABLE))' THEN
    FOR command IN
{keyless}
    LOOP
      EXECUTE command;
    END LOOP;
  END IF;

  fence := coalesce(({raised}), nullif(current_setting('borough.{object}', true), '')::oid);
  IF fence IS NULL THEN
    RETURN;
  ELSIF TG_EVENT = 'sql_drop' THEN
    -- A table's triggers are dropped with it.
    SELECT address_names[2] INTO harmed FROM pg_event_trigger_dropped_objects() dropped
    WHERE (object_type = 'trigger' AND address_names[3] IN ('{object}', '{object}-rows'))
      OR (object_type = 'table column' AND EXISTS (SELECT FROM pg_trigger WHERE tgrelid = dropped.objid AND tgfoid = fence));
  ELSIF TG_EVENT = 'table_rewrite' THEN
    -- 4 stands for the change of a column's type.
    SELECT relname INTO harmed FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid
    WHERE tgrelid = pg_event_trigger_table_rewrite_oid() AND tgfoid = fence AND pg_event_trigger_table_rewrite_reason() & 4 > 0;
  ELSIF TG_TAG IN ('CREATE TRIGGER', 'ALTER TRIGGER') THEN
    SELECT relname INTO harmed FROM pg_event_trigger_ddl_commands() JOIN pg_trigger t ON t.oid = objid JOIN pg_class c ON c.oid = tgrelid
    WHERE tgfoid = fence OR tgname IN ('{object}', '{object}-rows');
  ELSIF TG_TAG IN ('CREATE FUNCTION', 'ALTER FUNCTION', 'ALTER ROUTINE', 'ALTER SCHEMA') THEN
    SELECT relname INTO harmed FROM pg_event_trigger_ddl_commands() JOIN pg_proc p ON objid IN (p.oid, pronamespace)
      JOIN pg_trigger ON tgfoid = p.oid JOIN pg_class c ON c.oid = tgrelid
    WHERE p.oid = fence AND NOT EXISTS ({raised});
  ELSIF TG_TAG IN ('CREATE TABLE', 'ALTER TABLE', 'CREATE SCHEMA') THEN
    -- Whatever state the fence is in, it must not stand in the way of other tables.
    PERFORM 1 FROM pg_event_trigger_ddl_commands() JOIN pg_trigger ON tgrelid = objid WHERE tgfoid = fence;
    IF NOT FOUND THEN RETURN; END IF;
    -- PostgreSQL gives the row trigger to a new partition, and takes it from a detached one.
    SELECT array_agg(tgrelid) FILTER (WHERE names = '{{object}-rows}'), array_agg(tgrelid) FILTER (WHERE names = '{{object}}')
    INTO added, detached
    FROM (SELECT tgrelid, array_agg(tgname) AS names FROM pg_trigger WHERE tgfoid = fence GROUP BY tgrelid) triggers;
    SELECT relname INTO harmed FROM pg_class WHERE oid = ANY (detached || ARRAY(
      SELECT part FROM unnest(added) part WHERE pg_relation_size(part) > 0
      UNION SELECT tgrelid FROM pg_event_trigger_ddl_commands() JOIN pg_trigger ON tgrelid = objid
      WHERE tgfoid = fence AND tgenabled IN ('D', 'R')));
  END IF;
  IF harmed IS NOT NULL AND current_setting('borough.sink', true) IS DISTINCT FROM 'on' THEN
    RAISE read_only_sql_transaction USING MESSAGE = format('table %s has moved to Borough', harmed),
      HINT = 'To change its schema anyway, first run: SET borough.sink = on;';
  END IF;

  -- These commands call this function again, which must let them pass.
  PERFORM set_config('borough.fencing', 'partitions', true);
  FOR command IN
    SELECT format('DROP TRIGGER {object} ON %s', part) FROM unnest(detached::regclass[]) part
    UNION ALL SELECT format('CREATE TRIGGER {object} BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON %s
      EXECUTE FUNCTION {object}.fence()', part) FROM unnest(added::regclass[]) part
    UNION ALL SELECT format('ALTER TABLE ONLY %s ENABLE ALWAYS TRIGGER {object}', part) FROM unnest(added::regclass[]) part
  LOOP
    EXECUTE command;
  END LOOP;
  PERFORM set_config('borough.fencing', '', true);
END $$;
CREATE EVENT TRIGGER "{object}-start" ON ddl_command_start EXECUTE FUNCTION "{object}-guard".guard();
CREATE EVENT TRIGGER "{object}-end" ON ddl_command_end EXECUTE FUNCTION "{object}-guard".guard();
CREATE EVENT TRIGGER "{object}-drop" ON sql_drop EXECUTE FUNCTION "{object}-guard".guard();
CREATE EVENT TRIGGER "{object}-rewrite" ON table_rewrite EXECUTE FUNCTION "{object}-guard".guard();
ALTER EVENT TRIGGER "{object}-start" ENABLE ALWAYS;
ALTER EVENT TRIGGER "{object}-end" ENABLE ALWAYS;
ALTER EVENT TRIGGER "{object}-drop" ENABLE ALWAYS;
ALTER EVENT TRIGGER "{object}-rewrite" ENABLE ALWAYS

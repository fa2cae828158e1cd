-- Every common column type, awkward keys and awkward names.
CREATE EXTENSION citext;
CREATE EXTENSION hstore;
CREATE TYPE mood AS ENUM ('sad', 'fine');
CREATE TYPE pair AS (a int, b text);
CREATE DOMAIN positive AS int CHECK (VALUE > 0);
CREATE TABLE things (
  id bigserial PRIMARY KEY, seat int UNIQUE, n int DEFAULT 0, twice int GENERATED ALWAYS AS (n * 2) STORED, toasted text,
  small smallint DEFAULT -32768, big bigint DEFAULT 9223372036854775807, single real DEFAULT 'NaN', wide float8 DEFAULT random(),
  exact numeric DEFAULT 12345678901234567890.1234567890, price money DEFAULT 1.5, flag boolean DEFAULT true,
  t text DEFAULT E'"Zoë"\\\n🦀', padded char(5) DEFAULT 'a', short varchar(9) DEFAULT '', email citext DEFAULT 'Ä@b',
  bytes bytea DEFAULT '\x00ff', d date DEFAULT 'infinity', clock time DEFAULT '24:00', zoned timetz DEFAULT '01:02+03',
  naive timestamp DEFAULT '0044-03-15 BC', moment timestamptz DEFAULT '2026-01-01 12:00+02', span interval DEFAULT '1 year -2 s',
  uuid uuid DEFAULT gen_random_uuid(), plain json DEFAULT E'{"a":\n 1.0}', tree jsonb DEFAULT '{"a": null, "b": [1]}',
  markup xml DEFAULT '<a/>', grid int[] DEFAULT '{{1,NULL},{3,4}}', tags text[] DEFAULT '{"a,b",""}', mood mood DEFAULT 'sad',
  pair pair DEFAULT '(1,x)', amount positive DEFAULT 1, host inet DEFAULT '::1', net cidr DEFAULT '10/8',
  mac macaddr DEFAULT '08002b010203', bits varbit DEFAULT '101', spot point DEFAULT '(1,2)', during int4range DEFAULT '[1,5]',
  words tsvector DEFAULT 'a fat cat', map hstore DEFAULT 'a=>NULL');
ALTER TABLE things ALTER toasted SET STORAGE EXTERNAL;
INSERT INTO things (seat, toasted) SELECT i, repeat(md5(i::text), 100) FROM generate_series(1, 200) i;

CREATE SCHEMA "My; Schema";
CREATE TABLE "My; Schema"."it's ""odd"" $$" (
  "user" citext, "a.b" int, "x""; --" char(6), at timestamptz, flag boolean, "select" int,
  PRIMARY KEY ("user", "a.b", "x""; --", at, flag));
INSERT INTO "My; Schema"."it's ""odd"" $$"
  SELECT (ARRAY['a', 'B', 'c/é', '..'])[i % 4 + 1], i - 300, '%2F/', now(), true FROM generate_series(1, 600) i;

CREATE PROCEDURE churn() LANGUAGE plpgsql AS $body$
DECLARE
  a int := 1 + floor(random() * 100);
  b int := 101 + floor(random() * 100);
BEGIN
  UPDATE things SET seat = -seat WHERE seat IN (a, b);
  UPDATE things SET seat = a + b + seat, n = n + 1, tree = jsonb_build_object(n, NULL) WHERE seat < 0;
  UPDATE things SET id = DEFAULT WHERE seat = a + 1;
  DELETE FROM things WHERE seat = b - 1;
  INSERT INTO things (seat, toasted) VALUES (b - 1, repeat(md5(a::text), 100));
  UPDATE "My; Schema"."it's ""odd"" $$" SET "user" = upper("user"), "select" = b WHERE "a.b" = -a;
  UPDATE "My; Schema"."it's ""odd"" $$" SET at = now(), flag = NOT flag WHERE "a.b" = b;
END $body$;

"""Drives `borough migrate`, and compares tables with collections without its help."""

import contextlib
import json
import subprocess
import tomllib
import urllib.parse
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from cluster import call
from postgres import programs
from servers import Borough, Database, Process, wait_until

ITEMS = """CREATE TABLE items (id int PRIMARY KEY, name text UNIQUE, n int);
    INSERT INTO items SELECT i, 'item ' || i, i FROM generate_series(1, 20) i;"""
PARTITIONED = """CREATE TABLE parts (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10);
    CREATE TABLE high (n int, id int NOT NULL);
    ALTER TABLE parts ATTACH PARTITION high FOR VALUES FROM (10) TO (99);
    INSERT INTO parts SELECT i, i FROM generate_series(1, 20) i;"""


def exact(text: str) -> Any:
    """Keeps every digit."""
    return json.loads(text, parse_float=lambda digits: ["number", digits])


@dataclass
class Migration:
    borough: Borough
    database: Database

    def __post_init__(self) -> None:
        self.file = self.borough.directory / "migration.toml"

    def plan(self, schema: str = "", user: str = "postgres", is_guarded: bool = True) -> str:
        """Saves a plan and returns it as proposed. It turns on the schema guard for the superuser, as the guide does."""
        self.database.sql(schema)
        text = self.borough.run("migrate", "plan", "--from", self.database.url_of(user), "--name", "shop").stdout
        self.file.write_text(text)
        if is_guarded and user == "postgres":
            self.edit("\nguard-schema = false", "\nguard-schema = true")
        return text

    def edit(self, old: str, new: str) -> None:
        assert old in self.file.read_text()
        self.file.write_text(self.file.read_text().replace(old, new))

    def run(self, command: str, *flags: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.borough.run("migrate", command, self.file, *flags, check=check)

    def refused(self, command: str, *flags: str) -> str:
        result = self.run(command, *flags, check=False)
        assert result.returncode == 1, result
        return result.stderr

    def start(self, command: str = "run", *flags: str) -> Process:
        return self.borough.start("migrate", command, self.file, *flags)

    def follow(self, schema: str = "") -> Process:
        if schema:
            self.plan(schema)
        worker = self.start()
        worker.wait_for("following changes")
        self.wait_for_status()
        return worker

    def status(self) -> str:
        result = self.run("status", check=False)
        return result.stdout + result.stderr

    def wait_for_status(self, text: str = "\nready to cut over") -> None:
        wait_until(lambda: text in self.status(), self.explain)

    def explain(self) -> str:
        return self.status() + "".join(process.output() for process in self.borough.processes[-3:])

    def progress(self) -> Any:
        return call(f"{self.borough.url}/v1/borough-migrations/shop").json()

    def catch_up(self) -> None:
        """Waits until the worker has followed all that happened so far."""
        now = float(self.database.value("SELECT extract(epoch FROM now())"))
        wait_until(lambda: (self.progress().get("followedUntil") or 0) > now, self.explain)

    def converge(self) -> None:
        self.catch_up()
        self.wait_for_status()
        self.compare()

    def switch(self) -> None:
        """Without the last verification, which would correct the follower's mistakes."""
        self.run("cutover", "--no-verify")
        self.compare()

    def compare(self) -> None:
        with self.database.connect() as session:
            session.execute("SET TimeZone = 'UTC'; SET IntervalStyle = 'iso_8601'")
            for name, mapping in tomllib.loads(self.file.read_text())["collections"].items():
                query = f"SELECT to_json(t.*)::text FROM {mapping['table']} t".encode()
                rows = Counter(json.dumps(exact(text)) for (text,) in session.execute(query))
                documents = Counter(map(json.dumps, self.stored(name)))
                assert rows == documents, f"{name}: {rows - documents!s:.900} != {documents - rows!s:.900}"

    def stored(self, collection: str) -> Iterator[Any]:
        query = {"pageSize": 1000, "view": "stored"}
        while True:
            page = exact(call(f"{self.borough.url}/v1/{collection}?{urllib.parse.urlencode(query)}").text)
            yield from page["items"]
            if not page.get("nextPageToken"):
                return
            query["pageToken"] = page["nextPageToken"]

    def footprint(self) -> object:
        """Everything in PostgreSQL but the rows. Newer dumps have a random key after a backslash."""
        dump = subprocess.check_output([programs() / "pg_dump", "--schema-only", self.database.url], text=True)
        slots = self.database.sql("SELECT slot_name FROM pg_replication_slots")
        return [line for line in dump.splitlines() if not line.startswith("\\")], slots

    @contextlib.contextmanager
    def pgbench(self, *options: str) -> Iterator[subprocess.Popen[bytes]]:
        with subprocess.Popen([programs() / "pgbench", *options, self.database.url], stdout=subprocess.DEVNULL) as load:
            try:
                yield load
            finally:
                load.kill()

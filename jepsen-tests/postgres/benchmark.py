"""Measures `borough migrate` against its aims: copy rate, lag, memory and write pause."""

import argparse
import contextlib
import re
import tempfile
import time
from pathlib import Path

import servers
from cluster import dev
from migration import Migration
from servers import Borough, Postgres, Process

ROWS_PER_TRANSACTION = 10


def copy(migration: Migration, rows: int) -> Process:
    migration.plan(f"""CREATE TABLE t (id int PRIMARY KEY, n int, body text);
        INSERT INTO t SELECT i, 0, repeat(md5(i::text), 8) FROM generate_series(1, {rows}) i; ANALYZE t""")
    file = migration.borough.directory / "t.ndjson"
    with file.open("w") as output:
        output.writelines(f"{row}\n" for (row,) in migration.database.sql("SELECT to_json(t)::text FROM t"))
    # Both start on an empty cluster.
    with dev(migration.borough.binary, file.with_name("other")) as url:
        started = time.monotonic()
        migration.borough.run("import", "t", file, "--router", url)
        imported = rows / (time.monotonic() - started)
    started, worker = time.monotonic(), migration.start()
    worker.wait_for("copied")
    copied = rows / (time.monotonic() - started)
    print(f"copy: {copied:.0f} rows/s, {copied / imported:.0%} of import's {imported:.0f} (aim: 70%)")
    worker.wait_for("following changes")
    print(f"copied and verified after {time.monotonic() - started:.1f} s")
    return worker


def large_transaction(migration: Migration, worker: Process, rows: int) -> None:
    migration.database.sql("UPDATE t SET n = 1")
    started = time.monotonic()
    migration.catch_up()
    peak = int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{worker.child.pid}/status").read_text())[0]) >> 10
    print(f"transaction of {rows} rows: {time.monotonic() - started:.1f} s, peak memory {peak} MiB (aim: 256)")
    # Until then, each poll decodes that transaction again.
    released = "SELECT confirmed_flush_lsn - restart_lsn < 16 << 20 FROM pg_replication_slots"
    servers.wait_until(lambda: migration.database.value(released))
    migration.catch_up()


def steady_load(migration: Migration, rows: int, seconds: int) -> None:
    script = migration.borough.directory / "load.sql"
    script.write_text(f"""\\set id random(1, {rows - ROWS_PER_TRANSACTION})
        UPDATE t SET n = n + 1 WHERE id >= :id AND id < :id + {ROWS_PER_TRANSACTION}""")
    with migration.pgbench("-n", f"--time={seconds + 600}", f"--rate={1000 / ROWS_PER_TRANSACTION}", f"-f{script}"):
        started, lag = time.monotonic(), 0.0
        while (elapsed := time.monotonic() - started) < seconds:
            lag = max(lag, time.time() - migration.progress()["followedUntil"])
            time.sleep(0.1)
        rate = migration.database.value("SELECT sum(n - 1) FROM t") / elapsed
        print(f"highest lag at {rate:.0f} rows/s: {lag:.1f} s (aim: 5)")
        pause = re.findall(r"pause of (\S+)", migration.run("cutover", "--no-verify").stderr)[0]
        print(f"write pause under that load: {pause} s (aim: 2)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path, help="a release build with the postgres feature")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=int, default=30, help="length of the steady load")
    args = parser.parse_args()
    servers.WAIT_SECONDS = 3600
    with (
        tempfile.TemporaryDirectory() as folder,
        Postgres() as postgres,
        dev(args.borough, Path(folder, "data")) as url,
        contextlib.closing(Borough(args.borough.resolve(), url, Path(folder))) as borough,
    ):
        migration = Migration(borough, postgres.admin)
        large_transaction(migration, copy(migration, args.rows), args.rows)
        steady_load(migration, args.rows, args.seconds)
        migration.compare()
        print("no row differs")


if __name__ == "__main__":
    main()

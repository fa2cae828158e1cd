"""Migrations under load, with random kills. `SEED` repeats a schedule."""

import os
import random
import time
from pathlib import Path

import pytest

from migration import Migration
from servers import Borough, Database


@pytest.mark.parametrize(("kills", "accounts"), [(6, 2000), pytest.param(100, 100_000, marks=pytest.mark.slow)])
def test_kills_under_load_leave_no_difference(
    migration: Migration, database: Database, borough: Borough, kills: int, accounts: int
) -> None:
    seed = int(os.environ.get("SEED", random.randrange(2**32)))
    print(f"SEED={seed}")
    schedule = random.Random(seed)
    with migration.pgbench("--initialize", "--quiet") as setup:
        assert setup.wait() == 0
    database.sql("DELETE FROM pgbench_accounts WHERE aid > %s", [accounts])
    assert "Left out: public.pgbench_history" in migration.plan(Path(__file__).with_name("types.sql").read_text())
    script = borough.directory / "churn.sql"
    script.write_text("CALL churn()")
    with (
        migration.pgbench("-n", "--time=1800", "--rate=50", "--client=2") as bank,
        migration.pgbench("-n", "--time=1800", "--rate=3", f"--file={script}") as churn,
    ):
        for kill in range(kills):
            # On a slow machine, all kills would otherwise hit the copy.
            if kill == kills // 2:
                migration.follow().kill()
            worker = migration.start()
            time.sleep(schedule.choice([0.3, 1, 4]) * schedule.random())
            assert worker.child.poll() is None, worker.output()
            worker.kill()
        migration.follow()
        assert (bank.poll(), churn.poll()) == (None, None), "the migration made the application fail"
        for attempt in range(kills // 6):
            cutover = migration.start("cutover", "--no-verify")
            time.sleep(0.2 * (attempt + 1) * schedule.random())
            cutover.kill()
        migration.switch()
    assert borough.documents("things")[0]["moment"] == "2026-01-01T10:00:00+00:00"
    for _ in range(kills // 6):
        abort = migration.start("abort", "--go-back")
        time.sleep(0.3 * schedule.random())
        abort.kill()
    migration.run("abort", "--go-back")
    database.sql("CALL churn()")


@pytest.mark.slow
def test_a_transaction_larger_than_one_look_at_the_slot(migration: Migration, database: Database) -> None:
    migration.follow("CREATE TABLE t (id int PRIMARY KEY)").kill()
    database.sql("INSERT INTO t SELECT generate_series(1, 110000)")
    database.sql("INSERT INTO t VALUES (0)")
    migration.switch()

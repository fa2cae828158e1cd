"""Gives each test an empty database and an empty cluster. `BOROUGH_BIN` names the binary."""

import os
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import dev
from migration import Migration
from servers import Borough, Database, Postgres


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: runs only before a release")
    config.addinivalue_line("markers", "generated: runs on the newest PostgreSQL even if it is slow")


@pytest.fixture(scope="session")
def binary() -> Path:
    return Path(os.environ.get("BOROUGH_BIN", Path(__file__).parents[2] / "target/debug/borough")).resolve()


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    with Postgres() as server:
        yield server


@pytest.fixture(scope="session")
def router(binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with dev(binary, tmp_path_factory.mktemp("cluster") / "data", options=["--nodes", "1", "--shards", "2"]) as url:
        yield url


@pytest.fixture
def database(postgres: Postgres) -> Iterator[Database]:
    name = f"test_{uuid.uuid4().hex}"
    postgres.admin.sql(f"CREATE DATABASE {name}")
    yield Database(postgres.port, name)
    # Even FORCE refuses a database with a replication slot in use.
    postgres.admin.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = %s", [name])
    postgres.admin.sql(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def borough(binary: Path, router: str, tmp_path: Path, database: Database) -> Iterator[Borough]:
    """Depends on `database`, so that its processes end before that is dropped."""
    cluster = Borough(binary, router, tmp_path)
    yield cluster
    cluster.close()


@pytest.fixture
def migration(borough: Borough, database: Database) -> Migration:
    return Migration(borough, database)

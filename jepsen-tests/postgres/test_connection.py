"""Logs in through a sink, which must succeed exactly when libpq does."""

import os
import subprocess
from collections.abc import Iterator

import pytest

from postgres import programs
from servers import PASSWORD, Borough, Database, Postgres, wait_until
from sinks import sink, start, subscribe

RULES = """local all all scram-sha-256
hostssl all encrypted 127.0.0.1/32 scram-sha-256
hostnossl all plain 127.0.0.1/32 scram-sha-256
hostssl all certified 127.0.0.1/32 cert
"""
MODES = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with Postgres() as server:
        signed = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
        for name, options in {
            "ca": "-subj /CN=ca",
            "self": "-subj /CN=localhost",
            "signed": f"-subj /CN=other {signed} -addext subjectAltName=DNS:localhost",
            "client": f"-subj /CN=certified {signed}",
        }.items():
            key = f"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key"
            command = f"openssl req -x509 {key} -out {name}.crt {options}"
            subprocess.run(command.split(), cwd=server.home, check=True, capture_output=True)
            if name != "client":
                os.chown(server.home / f"{name}.key", server.home.stat().st_uid, -1)
        for user in ["encrypted", "plain", "certified"]:
            server.admin.sql(f"CREATE ROLE {user} SUPERUSER LOGIN PASSWORD '{PASSWORD}'")
        (server.data / "pg_hba.conf").write_text(RULES)
        yield server


def serve(server: Postgres, certificate: str) -> None:
    files = f"ssl_cert_file = '../{certificate}.crt'\nssl_key_file = '../{certificate}.key'\n"
    (server.data / "postgresql.auto.conf").write_text(f"ssl = on\nssl_ca_file = '../ca.crt'\n{files}")
    server.restart()


def connects(borough: Borough, url: str, **env: str) -> bool:
    worker = start(borough, sink(url, "users", "documents"), **env)
    wait_until(lambda: "connected" in worker.output() or "cannot connect" in worker.output(), worker.output)
    worker.kill()
    psql = [str(programs() / "psql"), "-Xw", "-c", "SELECT", url]
    libpq = subprocess.run(psql, env=borough.env | env, capture_output=True, check=False)
    assert ("cannot connect" in worker.output()) == (libpq.returncode != 0), (url, worker.output(), libpq.stderr)
    return libpq.returncode == 0


@pytest.mark.parametrize(("certificate", "root", "wrong"), [("signed", "ca", "self"), ("self", "self", "ca")])
def test_every_sslmode(borough: Borough, server: Postgres, certificate: str, root: str, wrong: str) -> None:
    serve(server, certificate)
    subscribe(borough, "users")
    base = f"host=localhost hostaddr=127.0.0.1 port={server.port} dbname=postgres user=encrypted"
    for settings, expected in [
        ("", MODES[1:4]),
        ("user=plain", MODES[:3]),
        (f"sslrootcert={server.home}/{root}.crt", MODES[1:]),
        (f"sslrootcert={server.home}/{root}.crt host=other", MODES[1:5]),
        (f"sslrootcert={server.home}/{wrong}.crt", []),
    ]:
        assert [mode for mode in MODES if connects(borough, f"{base} {settings} sslmode={mode}")] == expected


def test_other_ways_to_connect(borough: Borough, server: Postgres) -> None:
    serve(server, "signed")
    subscribe(borough, "users")
    home, url = server.home, f"postgres://encrypted@127.0.0.1:{server.port}/postgres"
    assert connects(borough, f"{url}?channel_binding=require")
    assert not connects(borough, f"{url}?user=plain&channel_binding=require")
    assert connects(borough, f"{url}?user=certified&sslcert={home}/client.crt&sslkey={home}/client.key")
    assert not connects(borough, f"{url}?user=certified")
    assert connects(borough, f"{url}?host={home}/absent,{home}&sslmode=require")
    public = sink(f"{url}?host=localhost&hostaddr=127.0.0.1&sslrootcert=system", "users", "documents")
    start(borough, public).wait_for("UnknownIssuer")
    start(borough, public, SSL_CERT_FILE=f"{home}/ca.crt").wait_for("connected")


def test_sources_of_the_password(borough: Borough, database: Database) -> None:
    subscribe(borough, "users")
    del borough.env["PGPASSWORD"]
    bare = database.url.replace(f":{PASSWORD}", "")
    assert connects(borough, database.url, PGPASSWORD="wrong")
    assert connects(borough, bare, PGPASSWORD=PASSWORD)
    assert not connects(borough, database.url, PGSSLMODE="require")
    assert not connects(borough, f"{bare}?password={PASSWORD}-wrong")
    assert not connects(borough, bare)
    borough.processes[-1].wait_for("set PGPASSWORD")

    file = borough.directory / ".pgpass"
    file.write_text(f"*:*:other:*:wrong\n127.0.0.1:{database.port}:*:postgres:{PASSWORD}\n")
    for mode, expected in [(0o600, True), (0o644, False)]:
        file.chmod(mode)
        assert connects(borough, bare) == expected
    (borough.directory / "secret").write_text(f"{PASSWORD}\n")
    start(borough, sink(bare, "users", "documents", "password-file = 'secret'")).wait_for("connected")

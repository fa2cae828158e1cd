"""Runs pgbench with prepared statements."""

import contextlib
import json
import random
import subprocess
import tempfile
import time
from collections import Counter
from pathlib import Path
from subprocess import DEVNULL, PIPE

import postgres
from processes import Failed, Servers, cpu_seconds
from stores import generator
from stores.store import PAGE, Data, Load, Sample

# pgbench cannot make up texts, so PUTs choose among this many scripts with a document each.
DOCUMENTS = 16
STATEMENTS = {
    "get": "SELECT document FROM users WHERE id = :id",
    "put": "INSERT INTO users VALUES (:id, :document) ON CONFLICT (id) DO UPDATE SET document = excluded.document",
    "sign-up": "INSERT INTO accounts (email) VALUES (:name || '@example.com') RETURNING id",
    "query": f"SELECT * FROM posts WHERE author = :wanted ORDER BY created DESC LIMIT {PAGE}",
}
GET = rf"""
\set id random(0, :users - 1)
{STATEMENTS["get"]} \gset
"""
PUT = rf"""
\set id random(0, :users - 1)
{STATEMENTS["put"]};
"""
SIGN_UP = rf"""
\set name random(0, 999999999999999999)
{STATEMENTS["sign-up"]};
"""
WALLETS = r"""
\set payer random(0, :wallets - 1)
\set payee (:payer + random(1, :wallets - 1)) % :wallets
"""
# pgbench cannot count rows, but \aset keeps the last. Unless that is the 20th latest post, the division ends the run.
QUERY = rf"""
\set wanted random(0, :authors - 1)
\set created -1
{STATEMENTS["query"]} \aset
\set page_is_full 1 / CASE WHEN :created = :wanted + :authors * (:posts_per_author - {PAGE}) THEN 1 ELSE 0 END
"""


def scripts(request: str, transfer: str) -> list[tuple[str, int]]:
    """Each with its weight."""
    puts = [(PUT.replace(":document", f":document_{n}"), 1) for n in range(DOCUMENTS)]
    single = {"get": GET, "sign-up": SIGN_UP, "transfer": WALLETS + transfer, "query": QUERY}
    return {"put": puts, "mix": [(GET, 19 * DOCUMENTS), *puts]}.get(request) or [(single[request], 1)]


def command(folder: Path, data: Data, load: Load, transfer: str) -> list[str]:
    rng = random.Random()
    variables = vars(data) | {f"document_{n}": json.dumps(data.user(rng)) for n in range(DOCUMENTS)}
    words = [str(postgres.programs() / "pgbench"), "--no-vacuum", "--protocol=prepared", "--log"]
    words += [f"--client={load.connections}", f"--jobs={generator.threads(load.connections)}"]
    # The additional second is for connecting. An application would retry after a deadlock too.
    words += [f"--time={load.warm_up + load.seconds + 1}", f"--progress={load.warm_up}", "--max-tries=10"]
    words += [f"--define={name}={value}" for name, value in variables.items() if value != ""]
    for number, (script, weight) in enumerate(scripts(load.request, transfer)):
        (folder / f"{number}.sql").write_text(script)
        words.append(f"--file={number}.sql@{weight}")
    return words


def read_logs(folder: Path, start: float, end: float) -> tuple[int, int, Counter[int], float]:
    """Returns how many requests succeeded and failed, the latencies between `start` and `end`, and the last time."""
    succeeded, failed, last = 0, 0, start
    latencies: Counter[int] = Counter()
    for log in folder.glob("pgbench_log.*"):
        with log.open("rb") as lines:
            for line in lines:
                _, _, latency, _, seconds, microseconds, *_ = line.split()
                if not latency.isdigit():
                    failed += 1
                    continue
                succeeded += 1
                if start < (ended := int(seconds) + int(microseconds) / 1e6) <= end:
                    latencies[int(latency)] += 1
                last = max(last, ended)
    return succeeded, failed, latencies, last


def run(servers: Servers, url: str, data: Data, load: Load, transfer: str) -> Sample:
    """Warms up and measures on the same connections, because a new server process is slow at first.

    The sample also has the number of requests `acknowledged` during both.
    """
    with tempfile.TemporaryDirectory(dir=servers.directory) as name:
        folder = Path(name)
        words = [*command(folder, data, load, transfer), url]
        with subprocess.Popen(words, bufsize=0, cwd=folder, env={}, stdout=DEVNULL, stderr=PIPE) as pgbench:
            assert pgbench.stderr
            try:
                # Its first line is the progress report that ends the warm-up, or an error.
                said = pgbench.stderr.readline()
                cpu, own, start = servers.cpu_seconds(), cpu_seconds(pgbench.pid), time.time()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    said += pgbench.communicate(timeout=load.seconds)[1]
                cpu, own, end = servers.cpu_seconds() - cpu, cpu_seconds(pgbench.pid) - own, time.time()
                if pgbench.returncode is None:
                    said += pgbench.communicate()[1]
            except BaseException:
                pgbench.kill()
                raise
        if pgbench.returncode != 0:
            errors = [line for line in said.decode().splitlines() if not line.startswith("progress")]
            raise Failed(f"pgbench exited with {pgbench.returncode}: {' '.join(errors)[:1000]}")
        acknowledged, failed, latencies, last = read_logs(folder, start, end)
    requests, seconds = latencies.total(), min(end, last) - start
    interval = max(1, int(seconds * 1e6 * load.connections / max(1, requests)))
    return {"acknowledged": acknowledged} | generator.sample(
        requests=requests,
        failed=failed,
        seconds=seconds,
        latencies_us=generator.percentiles(latencies, interval),
        cpu=[cpu, max(0, own)],
    )

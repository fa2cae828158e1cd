"""Measures how much a purge delays requests, and how much encryption slows a backup.

One node holds documents of 1 kB. The run compares the p99 of requests alone with their p99 while one purge follows
another. A fifth of the requests are PUTs, which overwrite documents in every shard, so each purge rewrites all shards.
The run also times full backups to a local directory, without and with a key. Each figure is the median of five
alternating runs. All of that takes about five minutes.
"""

import argparse
import json
import shutil
import statistics
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import options
from cluster import call, environment
from documents import Collection
from nodes import POLL_SECONDS, Cluster, expect

DOCUMENT_BYTES = 1000
ROUNDS = 5


def compare(name: str, without: list[float], beside: list[float], aim: float) -> None:
    def summary(values: list[float]) -> str:
        return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"

    ratio = statistics.median(beside) / statistics.median(without)
    print(f"{name}: {summary(without)} without, {summary(beside)} with; ratio {ratio:.2f} (aim: at most {aim})")


def purge(cluster: Cluster) -> None:
    path = f"/admin/v1/operations/{cluster.request('POST', '/admin/v1/cluster:purge')['id']}"
    while (state := cluster.request("GET", path)["state"]) == "running":
        expect(cluster.obstacle(), None, "the obstacle to the purge")
        time.sleep(POLL_SECONDS)
    expect(state, "done", "the purge")


def rewrites(cluster: Cluster) -> int:
    lines = call(f"http://{cluster.nodes[0].admin}/metrics").text.splitlines()
    return sum(int(float(line.split()[1])) for line in lines if line.startswith("borough_purge_rewrites_total"))


def requests(cluster: Cluster, data: Collection, rate: int, seconds: int) -> None:
    """The PUTs overwrite documents in every shard, so each purge rewrites them all."""
    load = [f"--collection={data.name}", f"--keys={data.count}", f"--value-bytes={DOCUMENT_BYTES}", "--preloaded"]
    load += ["--mix=get=80,put=20", f"--rate={rate}", f"--seconds={seconds}", "--warm-up=1", "--json"]

    def p99_ms() -> dict[str, float]:
        kinds = json.loads(cluster.run("bench", *load))["kinds"]
        return {kind: latency["p99Us"] / 1e3 for kind, latency in kinds.items()}

    def with_rewrites() -> tuple[dict[str, float], int]:
        """The last purge outlasts the load, and is then faster."""
        before = rewrites(cluster)
        return p99_ms(), rewrites(cluster) - before

    p99_ms()
    alone, runs = [], []
    with ThreadPoolExecutor(1) as pool:
        for _ in range(ROUNDS):
            alone.append(p99_ms())
            running = pool.submit(with_rewrites)
            while not running.done():
                purge(cluster)
            runs.append(running.result())
    beside, shards = [run[0] for run in runs], len(cluster.status()["shards"])
    megabytes = sum(run[1] for run in runs) / shards * data.count * DOCUMENT_BYTES / 1e6
    print(f"{rate} requests a second; the purges rewrote {megabytes / ROUNDS / (seconds + 1):.1f} MB of documents a second")
    for kind in ("get", "put"):
        compare(f"p99 of {kind.upper()}s, ms", [run[kind] for run in alone], [run[kind] for run in beside], 1.2)


def backups(cluster: Cluster, directory: Path) -> None:
    key, location = directory / "backup.key", directory / "backup"
    cluster.run("backup", "keygen", f"--out={key}")

    def seconds(*flags: str) -> float:
        # `Cluster.run` polls, which would round the time.
        command = [str(cluster.binary), "backup", "run", f"--to={location}", "--one-off", "--full", *flags]
        started = time.monotonic()
        subprocess.run(command, env=environment(BOROUGH_ROUTER=cluster.url), capture_output=True, check=True)
        took = time.monotonic() - started
        shutil.rmtree(location)
        return took

    seconds()
    runs = [(seconds(), seconds(f"--key-file={key}.pub")) for _ in range(ROUNDS)]
    compare("full backup and encryption, s", [run[0] for run in runs], [run[1] for run in runs], 1.1)


def measure(arguments: argparse.Namespace, directory: Path) -> None:
    settings = {"engine": arguments.engine} | dict(arguments.set)
    cluster = Cluster(arguments.binary, directory / "data", arguments.dir / "logs", settings, None)
    data = Collection("documents", DOCUMENT_BYTES, arguments.documents)
    try:
        cluster.start()
        cluster.run("import", data.name, "-", "--format=ndjson", lines=data.lines(data.count))
        print(f"{data.count} documents of {DOCUMENT_BYTES} bytes on {arguments.engine}", flush=True)
        backups(cluster, directory)
        requests(cluster, data, arguments.rate, arguments.seconds)
    finally:
        cluster.stop()


def main() -> None:
    parser = options.parser(__doc__, "target/privacy")
    parser.add_argument("--documents", type=int, default=100_000, help="default: %(default)s")
    parser.add_argument("--rate", type=int, default=2000, help="requests a second; default: %(default)s")
    parser.add_argument("--seconds", type=int, default=20, help="for each run of requests; default: %(default)s")
    arguments = parser.parse_args()
    arguments.dir.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=arguments.dir) as directory:
        measure(arguments, Path(directory))


if __name__ == "__main__":
    main()

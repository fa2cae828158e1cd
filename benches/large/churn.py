"""Writes sessions that expire and jobs that are worked off, and checks that their cost stays level.

One node gets 1,000 sessions and 100 jobs a second. The run prints the node's CPU per request, memory and disk use for
every five minutes. The aim is that each grows by at most a quarter from minute 10 to minute 60. Caches, idempotency
keys and change records have low limits, so that they are full by minute 10.
"""

import shutil
import statistics
import sys
import tempfile
import time
import uuid
from collections import deque
from pathlib import Path
from typing import Any

import options
from documents import text
from figures import Aim, Figures, number, row
from nodes import Cluster, Failure, expect

PERIODS = 12
# Its end is minute 10 of an hour.
BASELINE_PERIOD = 1
SESSIONS_PER_ROUND = 100
JOBS_PER_ROUND = 10
LEVEL = Aim("ratio at most 1.25", lambda ratio: ratio <= 1.25, of_ratio=True)
AIMS = {"CPU per request, µs": LEVEL, "memory, MB": LEVEL, "disk, MB": LEVEL}


class Application:
    """Every round sends the same requests, so that periods can be compared."""

    def __init__(self, cluster: Cluster, ttl: int) -> None:
        self.cluster, self.ttl, self.rounds, self.requests = cluster, ttl, 0, 0
        self.unexpired: deque[tuple[float, str]] = deque()
        self.unfinished: set[str] = set()
        self.size_seconds: list[float] = []
        cluster.run("collection", "create", "sessions", f"--default-ttl={ttl}")
        cluster.run("collection", "create", "accounts", "--max-bytes=1MB", "--max-partition-bytes=10kB")
        cluster.run("collection", "create", "jobs")
        cluster.run("subscription", "create", "work", "--collection=jobs", "--type=created")

    def create(self, collection: str, count: int) -> dict[str, Any]:
        ids = [uuid.uuid4() for _ in range(count)]
        documents = {it.hex: {"id": it.hex, "text": text(it.int, 300).decode()} for it in ids}
        writes = [{"put": {"id": key, "document": document}} for key, document in documents.items()]
        self.cluster.write(collection, writes, {"Idempotency-Key": str(uuid.uuid4())})
        return documents

    def round(self) -> None:
        cluster, started = self.cluster, time.monotonic()
        self.rounds += 1
        sessions = self.create("sessions", SESSIONS_PER_ROUND)
        self.unexpired.append((time.monotonic() + self.ttl + 1, next(iter(sessions))))
        try:
            cluster.check("sessions", sessions)
        except Failure:
            # On a stalled machine they may have expired already.
            if time.monotonic() < started + self.ttl:
                raise
        expired = ["never-written"]
        while self.unexpired and self.unexpired[0][0] < time.monotonic():
            expired.append(self.unexpired.popleft()[1])
        cluster.check("sessions", dict.fromkeys(expired))
        self.unfinished.update(self.create("jobs", JOBS_PER_ROUND))
        self.work()
        # Quota checks and sizes pass the expiry index, whichever collection they concern.
        cluster.request("PUT", f"/v1/accounts/{self.rounds % 100}", {"round": self.rounds})
        started = time.monotonic()
        cluster.request("GET", "/v1/accounts:size")
        self.size_seconds.append(time.monotonic() - started)
        self.requests += 6

    def work(self) -> None:
        cluster = self.cluster
        pulled = cluster.request("POST", "/v1/jobs:pull", {"subscription": "work", "max": 100, "lease": "60s"})["items"]
        self.requests += 1
        if not pulled:
            return
        ids = {item["event"]["data"]["document"]["id"] for item in pulled}
        expect(ids - self.unfinished, set(), "jobs that are unknown or were acknowledged")
        acknowledgement = {"subscription": "work", "ackIds": [item["ackId"] for item in pulled]}
        cluster.request("POST", "/v1/jobs:acknowledge", acknowledgement)
        cluster.write("jobs", [{"delete": {"id": key}} for key in ids])
        self.unfinished -= ids
        self.requests += 2

    def period(self, seconds: float, sessions_per_second: float) -> dict[str, float]:
        cluster, started = self.cluster, time.monotonic()
        cluster.samples, self.size_seconds, self.requests = [], [], 0
        cluster.allow(seconds + 300)
        before, due, longest = cluster.used(), started, 0.0
        while (now := time.monotonic()) < started + seconds:
            self.round()
            longest = max(longest, time.monotonic() - now)
            cluster.watch()
            due += SESSIONS_PER_ROUND / sessions_per_second
            time.sleep(max(0, due - time.monotonic()))
        used, seconds = cluster.used() - before, time.monotonic() - started
        return {
            "CPU per request, µs": used["cpu"] * 1e6 / self.requests,
            # Means, because flushes and compactions make both rise and fall.
            "memory, MB": statistics.mean(sample["memory"] for sample in cluster.samples) / 1e6,
            "disk, MB": statistics.mean(sample["disk"] for sample in cluster.samples) / 1e6,
            "requests/s": self.requests / seconds,
            "written, MB/s": used["write_bytes"] / 1e6 / seconds,
            "median :size, ms": statistics.median(self.size_seconds) * 1e3,
            "longest round, ms": longest * 1e3,
        }

    def finish(self) -> None:
        def has_no_jobs() -> bool:
            self.work()
            return not self.unfinished

        cluster, accounts = self.cluster, min(self.rounds, 100)
        cluster.allow(self.ttl + 300)
        cluster.wait("every job was delivered", has_no_jobs)
        cluster.wait("only the accounts are left", lambda: cluster.stored_documents() == accounts)
        expect(cluster.request("GET", "/admin/v1/subscriptions/work")["backlog"]["events"], 0, "the backlog")


def main() -> None:
    parser = options.parser(__doc__, "target/churn")
    parser.add_argument("--minutes", type=float, default=60, help="default: 60")
    parser.add_argument("--rate", type=float, default=1000, help="sessions a second (default: 1000)")
    args = parser.parse_args()
    if args.minutes <= 0 or args.rate <= 0:
        parser.error("--minutes and --rate must be above 0")
    ttl = max(round(args.minutes), 2)
    # By default these keep growing for hours. Here they are full before the first period that is compared.
    settings = dict.fromkeys(["cache-bytes", "engine-cache-bytes", "log.cache-bytes"], str(16 << 20))
    settings |= {"engine": args.engine}
    settings |= {"limits.changes-retention": f"{ttl}s", "limits.idempotency-bytes-max": str(1 << 20)}
    args.dir.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(dir=args.dir.resolve()))
    cluster = Cluster(args.binary, directory, args.dir / "logs", settings | dict(args.set), None)
    periods = []
    try:
        cluster.start()
        application = Application(cluster, ttl)
        for period in range(1, PERIODS + 1):
            periods.append(application.period(args.minutes * 60 / PERIODS, args.rate))
            line = "; ".join(f"{name} {number(value)}" for name, value in periods[-1].items())
            print(f"minute {args.minutes * period / PERIODS:.3g}: {line}", flush=True)
        baseline = args.minutes * (BASELINE_PERIOD + 1) / PERIODS
        print("\n" + row("Minute", f"{baseline:.3g}", f"{args.minutes:g}", "ratio"))
        figures = Figures(earlier=periods[BASELINE_PERIOD])
        for name, value in periods[-1].items():
            figures.add(name, value, AIMS.get(name))
        application.finish()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
    finally:
        cluster.stop()
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()

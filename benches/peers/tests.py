#!/usr/bin/env python3
"""Tests of what a run would not show to be wrong: figures, checks, the CPU time of children, and the cleanup.

Needs PostgreSQL, OpenSSL, wrk, and the path of Borough in PEERS_BINARY.
"""

import os
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import xml.etree.ElementTree
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest import mock

sys.dont_write_bytecode = True

import picture
import postgres
import table
from processes import Failed, Servers, output, stat
from stores import generator, wrk
from stores.borough import BestBorough
from stores.citus import Citus
from stores.postgres import Postgres
from stores.store import PAGE, Data, Load

LIMIT_SECONDS = 60
DATA = Data(users=10, wallets=50, authors=2, user_prefix="")


def sample(peer: str, load: str, per_second: float) -> table.Row:
    figures = {"p50Ms": 1.0, "p99Ms": 1000 / per_second, "maxMs": 9.0, "cpuUs": 10.0, "generatorCpuUs": 5.0, "load1": 1}
    return {"peer": peer, "load": load, "perSecond": per_second, **figures}


def told(samples: list[table.Row], peers: list[str]) -> table.Told:
    machine = {"cores": 2, "processor": "p", "memoryGiB": 1, "kernel": "k", "fileSystem": "f", "syncMs": 1}
    return {
        "machine": machine | {"loadAverage": [0.5]},
        "options": {"connections": 64, "keys": 10, "value_bytes": 300, "rounds": 3, "seconds": 1.0},
        "peers": dict.fromkeys(peers, "1"),
        "samples": samples,
        "failures": [],
        "rows": table.summary(samples, peers, ["get", "put"]),
    }


class Figures(unittest.TestCase):
    SAMPLES = (sample("b", "get", 50), *(sample("a", "get", rate) for rate in (100, 912, 200)), sample("b", "put", 7))

    def test_medians_and_ratios_refer_to_the_first_peer_that_has_the_load(self) -> None:
        rows = table.summary(self.SAMPLES, ["a", "b"], ["get", "put"])
        found = [(row["load"], row["peer"], row["rounds"]) for row in rows]
        self.assertEqual(found, [("get", "a", 3), ("get", "b", 1), ("put", "b", 1)])
        self.assertEqual(rows[0]["perSecond"], {"median": 200, "min": 100, "max": 912})
        self.assertEqual([row["ratio"]["perSecond"]["median"] for row in rows], [1, 0.25, 1])

    def test_the_range_of_a_ratio_compares_each_round_with_the_same_round(self) -> None:
        rates = {"a": (100, 400, 200), "b": (200, 400, 300)}
        samples = [sample(peer, "get", rate) for peer in rates for rate in rates[peer]]
        self.assertIn("| get | b | 300 (200–400) | 1.50 (1.00–2.00) |", table.markdown(told(samples, ["a", "b"])))

    def test_a_column_for_each_peer_stays_empty_where_it_was_not_measured(self) -> None:
        rows = told(list(self.SAMPLES), ["a", "b"])["rows"]
        text = table.by_peer(rows, {"get": "Read", "a": "A"}, table.rate)
        self.assertEqual(text, "| Request | A | b |\n|---|--:|--:|\n| Read | 200 | 50 |\n| put |  | 7 |")

    def test_the_picture_has_two_bars_for_each_row(self) -> None:
        root = xml.etree.ElementTree.fromstring(picture.draw(told(list(self.SAMPLES), ["a", "b"])))
        titles = [one.text for one in root.iter("{http://www.w3.org/2000/svg}title")]
        self.assertEqual(len(titles), 2 * 3)
        self.assertIn("a: 200 (100–912)", titles)

    def test_a_load_without_latencies_has_empty_cells_and_one_bar(self) -> None:
        found = told([{name: value for name, value in sample("a", "get", 9).items() if "Ms" not in name}], ["a"])
        self.assertIn("| get | a | 9 (9–9) | 1.00 |  |  |  | 10 (10–10) | 1.00 | 5 (5–5) |", table.markdown(found))
        self.assertEqual(picture.draw(found).count("<title>"), 1)

    def test_a_stall_counts_for_the_requests_that_it_held_back(self) -> None:
        self.assertEqual(generator.percentiles(Counter({100: 99, 199: 1}), 100), [100, 100, 199])
        # The stall adds 900, 800 and so on, down to 200.
        self.assertEqual(generator.percentiles(Counter({100: 91, 1000: 1}), 100), [100, 900, 1000])


class Checks(unittest.TestCase):
    """Each store gets the wrong data for a load, which must then fail."""

    def servers(self) -> Servers:
        directory = self.enterContext(tempfile.TemporaryDirectory())
        os.chmod(directory, 0o711)
        return self.enterContext(Servers(directory))

    def test_postgresql(self) -> None:
        servers, store = self.servers(), Postgres()
        store.start(servers, replace(DATA, posts_per_author=PAGE - 1))
        with self.assertRaisesRegex(Failed, "division by zero"):
            store.measure(servers, replace(DATA, posts_per_author=PAGE - 1), Load("query", 2, 1, 1))
        with self.assertRaisesRegex(Failed, "expected one row, got 0"):
            store.measure(servers, replace(DATA, users=20), Load("get", 2, 1, 1))
        with self.assertRaisesRegex(ValueError, "no balance has changed"):
            store.check(DATA, "transfer")
        # Citus's script is also valid without the extension.
        store.TRANSFER = Citus.TRANSFER
        store.measure(servers, DATA, Load("transfer", 2, 1, 1))
        store.measure(servers, DATA, Load("sign-up", 2, 1, 1))
        store.server.sql("DELETE FROM accounts WHERE id = (SELECT id FROM accounts LIMIT 1)")
        store.server.sql("UPDATE wallets SET balance = balance + 1 WHERE id = 0")
        for request, reason in (("sign-up", "accounts after"), ("transfer", "the wallets hold")):
            with self.assertRaisesRegex(ValueError, reason):
                store.check(DATA, request)

    def test_postgresql_with_tls_has_no_link_without_it(self) -> None:
        store = Postgres(has_tls=True)
        store.start(self.servers(), DATA)
        links = "SELECT backend_type, ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) ORDER BY 1"
        found = output(postgres.programs() / "psql", "-XAt", "--command", links, store.address())
        self.assertEqual(set(found.splitlines()), {"client backend|t", "walsender|t"})
        with self.assertRaisesRegex(Failed, "no pg_hba.conf entry"):
            store.server.run("psql", "sslmode=disable")

    def test_borough(self) -> None:
        servers, store = self.servers(), BestBorough(os.environ["PEERS_BINARY"])
        store.start(servers, replace(DATA, posts_per_author=PAGE - 1))
        with self.assertRaisesRegex(Failed, "no request succeeded, and [1-9]"):
            store.measure(servers, DATA, Load("query", 2, 1, 3))
        half = store.run(servers, replace(DATA, users=20), Load("get", 2, 0, 3))
        self.assertGreater(half.failed, 0)
        self.assertLessEqual(half.succeeded + half.failed, half.sent)

    def test_writes_carry_keys_as_the_clients_make_them(self) -> None:
        keys: list[str] = []

        class Handler(BaseHTTPRequestHandler):
            def do_PUT(self) -> None:
                keys.append(self.headers["Idempotency-Key"])
                self.rfile.read(int(self.headers["Content-Length"]))
                self.send_response_only(204)
                self.end_headers()

        with HTTPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever).start()
            try:
                before = time.time() * 1000 - 1
                wrk.run(self.servers(), f"http://127.0.0.1:{server.server_port}", "", DATA, Load("put", 2, 0, 1))
            finally:
                server.shutdown()
        self.assertGreater(len(keys), 1)
        self.assertEqual(len({key[-20:] for key in keys}), len(keys))
        for key in keys:
            self.assertRegex(key, "^borough-random-[0-9a-f]{32}$")
            self.assertTrue(before <= int(key[-32:-20], 16) <= time.time() * 1000, key)


def until(check: Callable[[], object]) -> None:
    end = time.monotonic() + LIMIT_SECONDS
    while not check():
        if time.monotonic() > end:
            raise AssertionError("not in time")


def runs(one: tuple[int, int]) -> bool:
    """Whether it is more than an entry that nobody has waited for."""
    found = stat(one[0])
    if not found or found[1] != one[1]:
        return False
    with open(f"/proc/{one[0]}/stat", encoding="utf-8") as file:
        return file.read().rsplit(")", 1)[1].split()[0] != "Z"


class Processes(unittest.TestCase):
    def test_children_are_counted_and_nothing_is_left(self) -> None:
        with tempfile.TemporaryDirectory() as directory, Servers(directory) as servers:
            # The shell's end does not end its child; what the first child has used is in the shell's figures.
            script = "i=0; (while [ $i -lt 100000 ]; do i=$((i+1)); done); sleep 1000 & wait"
            servers.start("shell", ["sh", "-c", script])
            until(lambda: servers.cpu_seconds() > 0.05 and len(servers.known) > 1 and sleeping(servers))
            known = set(servers.known)
            servers.stop()
            until(lambda: not any(runs(one) for one in known if stat(one[0])))

    def test_a_rest_lasts_while_a_server_works_but_no_longer_than_its_limit(self) -> None:
        with tempfile.TemporaryDirectory() as directory, Servers(directory) as servers:
            servers.start("idle", ["sleep", "600"])
            self.assertEqual(servers.rest(600), 0)
            # A real process may get too little of a busy machine to count as working.
            with mock.patch.object(servers, "cpu_seconds", time.monotonic):
                self.assertGreaterEqual(servers.rest(1), 1)

    def test_a_server_that_ends_is_told_with_what_it_said(self) -> None:
        with tempfile.TemporaryDirectory() as directory, Servers(directory) as servers:
            servers.start("loser", ["sh", "-c", "echo no such disk >&2; exit 3"])
            with self.assertRaisesRegex(Failed, "loser.log has ended: no such disk"):
                servers.wait("never", lambda: False)


class Programs(unittest.TestCase):
    def assert_refused(self, code: int, reason: str, *arguments: str) -> None:
        command = [sys.executable, str(Path(__file__).with_name("compare.py")), *arguments]
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=LIMIT_SECONDS)
        self.assertIn(reason, done.stdout + done.stderr)
        self.assertEqual(done.returncode, code)

    def test_a_missing_peer_is_named(self) -> None:
        self.assert_refused(1, "best was left out, for lack of borough", "--peers", "best", "--borough", "/missing")

    def test_what_is_neither_setting_nor_program_is_refused(self) -> None:
        self.assert_refused(2, "'threads=2' is neither BOROUGH_SETTING=VALUE nor", "--peers", "best,threads=2")

    def test_data_that_outgrows_the_disk_is_refused(self) -> None:
        self.assert_refused(1, "GB of disk are needed", "--peers", "postgresql", "--gigabytes", "100000")


def sleeping(servers: Servers) -> bool:
    """Whether the shell has come to its second child."""
    names = []
    for pid, _ in servers.known:
        try:
            with open(f"/proc/{pid}/comm", encoding="utf-8") as file:
                names.append(file.read().strip())
        except OSError:
            pass
    return "sleep" in names


if __name__ == "__main__":
    unittest.main()

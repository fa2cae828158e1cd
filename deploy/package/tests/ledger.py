"""An application that remembers every acknowledged write, and checks that a cluster has exactly those.

It repeats a write under its idempotency key until that is acknowledged, so no outcome stays unknown.
"""

import http.client
import json
import random
import ssl
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import quote

from commands import Object

SCHEMA = """
    for name in sessions wallets transfers; do borough collection create $name; done
    borough index create users byEmail --field email --unique --wait
"""
WALLETS = 16
PAUSE_SECONDS = 0.1


class Ledger:
    def __init__(self, hosts: list[str], ca: Path, token: str) -> None:
        self.connect(hosts, ca, token)
        self.documents: dict[str, dict[str, Object]] = {"users": {}, "sessions": {}, "wallets": {}, "transfers": {}}
        self.expiries: dict[str, str] = {}
        self.writers: list[Future[None]] = []
        for number in range(WALLETS):
            self._put("wallets", str(number), {"balance": 0})

    def connect(self, hosts: list[str], ca: Path, token: str) -> None:
        self.hosts, self.tls, self.token = hosts, ssl.create_default_context(cafile=ca), token

    def _call(self, method: str, path: str, body: Object | None = None, status: int = 200) -> tuple[Object, str]:
        """Returns the response and its expiry time. Only a lost connection, 503 and 504 are retried."""
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        if body:
            headers["Idempotency-Key"] = str(uuid.uuid4())
        deadline = time.monotonic() + 180
        while True:
            connection = http.client.HTTPSConnection(random.choice(self.hosts), 8080, timeout=30, context=self.tls)
            try:
                with closing(connection):
                    connection.request(method, path, json.dumps(body) if body else None, headers)
                    response = connection.getresponse()
                    text = response.read().decode()
                failure = f"{response.status} {text}"
                if response.status not in (503, 504):
                    assert response.status == status, f"{method} {path} at {connection.host}: {failure}"
                    return json.loads(text), response.getheader("Borough-Expires", "")
            except ssl.SSLCertVerificationError:
                raise
            except (OSError, http.client.HTTPException) as error:
                failure = repr(error)
            assert time.monotonic() < deadline, f"{method} {path} at {connection.host}: {failure}"
            time.sleep(PAUSE_SECONDS)

    def _put(self, collection: str, key: str, document: Object, query: str = "") -> str:
        _, expires = self._call("PUT", f"/v1/{collection}/{key}{query}", document, 201)
        self.documents[collection][key] = document
        return expires

    def _sign_up(self) -> None:
        key = uuid.uuid4().hex
        self._put("users", key, {"email": f"{key}@example.com"})

    def _log_in(self) -> None:
        key = uuid.uuid4().hex
        self._call("PUT", f"/v1/sessions/brief-{key}?ttl=1s", {"user": key}, 201)
        self.expiries[key] = self._put("sessions", key, {"user": key}, "?ttl=86400s")

    def _transfer(self) -> None:
        key, wallets = uuid.uuid4().hex, self.documents["wallets"]
        amounts = dict(zip(random.sample(sorted(wallets), 2), (-1, 1), strict=True))
        record = {"amounts": amounts}
        ops: list[Object] = [{"collection": "transfers", "id": key, "put": record, "ifAbsent": True}]
        ops += [{"collection": "wallets", "id": name, "add": {"balance": amount}} for name, amount in amounts.items()]
        self._call("POST", "/v1:transact", {"ops": ops})
        for name, amount in amounts.items():
            wallets[name]["balance"] += amount
        self.documents["transfers"][key] = record

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Writes before, during and after the block, and then checks everything."""
        stop = threading.Event()

        def repeat(write: Callable[[], None]) -> None:
            while not stop.wait(PAUSE_SECONDS):
                write()

        with ThreadPoolExecutor(3) as pool:
            self.writers = [pool.submit(repeat, write) for write in (self._sign_up, self._log_in, self._transfer)]
            try:
                self.wait_for_writes()
                yield
                self.wait_for_writes()
            finally:
                stop.set()
        for writer in self.writers:
            writer.result()
        self.check()

    def wait_for_writes(self) -> None:
        """Waits until ten more of each kind are acknowledged."""
        goals = {name: len(self.documents[name]) + 10 for name in ("users", "sessions", "transfers")}
        while any(len(self.documents[name]) < goal for name, goal in goals.items()):
            # A writer ends only with an error, at the latest at its deadline.
            for writer in self.writers:
                if writer.done():
                    writer.result()
            time.sleep(PAUSE_SECONDS)

    def _list(self, path: str) -> list[Object]:
        items: list[Object] = []
        more = ""
        while True:
            page, _ = self._call("GET", f"/v1/{path}&pageSize=1000{more}")
            items += page["items"]
            if "nextPageToken" not in page:
                return items
            more = f"&pageToken={quote(page['nextPageToken'])}"

    def _compare(self, collection: str, query: str = "") -> None:
        items, expected = self._list(f"{collection}?keys=true&view=stored{query}"), self.documents[collection]
        found = {item["id"]: item["document"] for item in items}
        wrong = {
            key: (expected.get(key), found.get(key)) for key in expected | found if expected.get(key) != found.get(key)
        }
        assert not wrong and len(items) == len(expected), f"{collection}{query}, as acknowledged and as found: {wrong}"

    def check(self) -> None:
        deadline = time.monotonic() + 180
        while any(item["id"].startswith("brief-") for item in self._list("sessions?keys=true")):
            assert time.monotonic() < deadline, "sessions outlive their TTL"
            time.sleep(PAUSE_SECONDS)
        for collection in self.documents:
            self._compare(collection)
        self._compare("users", "&orderBy=email")
        assert {item["id"]: item["expires"] for item in self._list("sessions?full=true")} == self.expiries
        for user in random.sample(list(self.documents["users"].values()), 10):
            problem, _ = self._call("PUT", "/v1/users/duplicate", user, 409)
            assert "unique" in problem["type"], problem
        print("checked", {name: len(documents) for name, documents in self.documents.items()}, flush=True)

"""An application that keeps writing and reading on every machine of a deployment, and never retries."""

import contextlib
import http.client
import json
import ssl
import threading
from collections.abc import Iterator
from typing import Any

from cluster import REQUEST_SECONDS
from deployment import API_PORT, Deployment, expiry, validity
from machines import Failure


class Application:
    def __init__(self, deployment: Deployment):
        self.deployment = deployment
        # It keeps the CA's certificate of the first day.
        ca = deployment.founder / "certs/ca.crt"
        self.tls, self.ca_expiry = ssl.create_default_context(cafile=ca), expiry(ca)
        # Held during requests, so that none is under way when its machine or its token is taken away.
        self.lock = threading.Lock()
        self.token = ""
        self.avoided: set[str] = set()
        self.written = 0

    def request(self, host: str, token: str, method: str, path: str, body: Any = None) -> Any:
        """Each has a new connection, so that it sees the machine's current certificate."""
        what, clock = f"{method} {path} on {host}", self.deployment.clock
        headers = {
            "Authorization": f"Bearer {token}",
            "Content-Type": "application/json",
            "Borough-Timeout-Ms": "25000",
        }
        connection = http.client.HTTPSConnection(host, API_PORT, timeout=REQUEST_SECONDS, context=self.tls)
        try:
            connection.connect()
            # OpenSSL has checked the signature and the name, but by the real date.
            valid = validity(connection.sock.getpeercert(binary_form=True) or b"")
            if clock.now() not in valid or clock.now() >= self.ca_expiry:
                raise Failure(f"{what}: its certificate is not valid on day {clock.day()}")
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{what}: {error!r}") from error
        finally:
            connection.close()
        if response.status >= 300:
            raise Failure(f"{what} got {response.status}: {text[:1000]}")
        return json.loads(text)

    def use_machines(self) -> None:
        """On each machine, writes a document and reads the one before it."""
        with self.lock:
            for host in sorted(set(self.deployment.hosts) - self.avoided):
                self.request(host, self.token, "PUT", f"/v1/users/{self.written}", {"number": self.written})
                number = max(self.written - 1, 0)
                self.written += 1
                if (found := self.request(host, self.token, "GET", f"/v1/users/{number}"))["number"] != number:
                    raise Failure(f"{host} has {found} as document {number}")

    def step(self) -> None:
        """For a thread, whose failure ends the deployment's next wait."""
        try:
            self.use_machines()
        except Failure as failure:
            self.deployment.failures.append(f"a request failed: {failure}")

    def switch_to(self, token: str) -> None:
        with self.lock:
            self.token = token

    @contextlib.contextmanager
    def avoiding(self, *hosts: str) -> Iterator[None]:
        with self.lock:
            self.avoided = set(hosts)
        yield
        with self.lock:
            self.avoided = set()

"""MongoDB: a replica set of three. Writes wait for a journaled majority, and reads go to the primary."""

import importlib.util
import os
import struct
import uuid
from collections.abc import Generator
from itertools import islice
from typing import Any

import peers
from processes import Failed, Servers, free_ports
from stores.store import PAGE, Call, Data, Document, Session, Store

HAS_BSON = importlib.util.find_spec("bson") is not None
if HAS_BSON:
    import bson

OP_MSG = 2013
# Length, request id, id of the request answered, operation, flags, and the kind of the only section.
HEADER = struct.Struct("<iiiiIB")
DURABLE = {"writeConcern": {"w": "majority", "j": True}}

Fields = dict[str, Any]


def encode(command: Fields) -> bytes:
    body = bson.encode(command if "$db" in command else {**command, "$db": "application"})
    return HEADER.pack(HEADER.size + len(body), 1, 0, OP_MSG, 0, 0) + body


def decode(reply: bytes) -> Fields:
    """Returns the result of a command that succeeded, or of a transaction that should be retried."""
    result: Fields = bson.decode(reply[HEADER.size :])
    if not is_transient(result) and (not result["ok"] or "writeErrors" in result or "writeConcernError" in result):
        raise Failed(f"{result}")
    return result


def is_transient(result: Fields) -> bool:
    return "TransientTransactionError" in result.get("errorLabels", ())


class Wire(Session):
    def __init__(self, port: int) -> None:
        super().__init__(port)
        self.id, self.transactions = {"id": bson.Binary.from_uuid(uuid.uuid4())}, 0

    def is_complete(self, reply: bytes) -> bool:
        return len(reply) >= max(4, int.from_bytes(reply[:4], "little"))

    def run(self, command: Fields) -> Fields:
        return decode(self.exchange(encode(command)))

    def find(self, command: Fields, count: int) -> Call:
        result = decode((yield encode({**command, "limit": count, "singleBatch": True})))
        if len(result["cursor"]["firstBatch"]) != count:
            raise Failed(f"{command}: {result}")

    def write(self, command: Fields, count: int) -> Generator[bytes, bytes, bool]:
        """Returns False if the write met another transaction."""
        result = decode((yield encode(command)))
        if not is_transient(result) and result["n"] != count:
            raise Failed(f"{command}: {result}")
        return not is_transient(result)

    def get(self, key: str) -> Call:
        return self.find({"find": "users", "filter": {"_id": key}}, 1)

    def put(self, key: str, document: Document) -> Call:
        update = {"q": {"_id": key}, "u": document, "upsert": True}
        yield from self.write({"update": "users", "updates": [update], **DURABLE}, 1)

    def sign_up(self, email: str) -> Call:
        yield from self.write({"insert": "accounts", "documents": [{"email": email}], **DURABLE}, 1)

    def transfer(self, payer: str, payee: str) -> Call:
        updates = [
            {"q": {"_id": payer, "balance": {"$gte": 1}}, "u": {"$inc": {"balance": -1}}},
            {"q": {"_id": payee}, "u": {"$inc": {"balance": 1}}},
        ]
        while True:
            self.transactions += 1
            within = {"lsid": self.id, "txnNumber": bson.Int64(self.transactions), "autocommit": False}
            if (yield from self.write({"update": "wallets", "updates": updates, "startTransaction": True, **within}, 2)):
                commit = {"commitTransaction": 1, **within, **DURABLE, "$db": "admin"}
                if not is_transient(decode((yield encode(commit)))):
                    return

    def latest(self, author: str) -> Call:
        return self.find({"find": "posts", "filter": {"author": author}, "sort": {"created": -1}}, PAGE)


class MongoDB(Store):
    def __init__(self) -> None:
        self.mongod, self.port = peers.find("mongod"), 0

    def missing(self) -> list[str]:
        needs = [(self.mongod, "mongod (conda-forge's mongodb)"), (HAS_BSON, "bson (PyPI's pymongo)")]
        return [name for found, name in needs if not found]

    def version(self) -> str:
        return f"{peers.output(self.mongod, '--version')}, a replica set of three"

    def start(self, servers: Servers, data: Data) -> None:
        ports = free_ports(3)
        self.port = ports[0]
        for number, port in enumerate(ports):
            directory = os.path.join(servers.directory, f"mongod-{number}")
            os.mkdir(directory)
            flags = ["--replSet", "set", "--bind_ip", "127.0.0.1", "--nounixsocket", "--quiet"]
            servers.start(f"mongod-{number}", [self.mongod, "--dbpath", directory, "--port", str(port), *flags])
        servers.wait("mongod", lambda: all(peers.listens(port) for port in ports))
        session = Wire(self.port)
        # Only the first member can be elected.
        members = [{"_id": n, "host": f"127.0.0.1:{port}", "priority": int(n == 0)} for n, port in enumerate(ports)]
        session.run({"replSetInitiate": {"_id": "set", "members": members}, "$db": "admin"})

        def is_formed() -> bool:
            status = session.run({"replSetGetStatus": 1, "$db": "admin"})
            states = [member["stateStr"] for member in status["members"]]
            return states == ["PRIMARY", "SECONDARY", "SECONDARY"] and session.run({"hello": 1})["isWritablePrimary"]

        servers.wait("the replica set", is_formed, 120)
        indexes: dict[str, Fields] = {
            "accounts": {"key": {"email": 1}, "unique": True},
            "posts": {"key": {"author": 1, "created": 1}},
        }
        for name, index in indexes.items():
            session.run({"createIndexes": name, "indexes": [{"name": "index", **index}]})
        for name, rows in data.tables().items():
            while documents := [{"_id": key, **document} for key, document in islice(rows, 10_000)]:
                session.run({"insert": name, "documents": documents, "writeConcern": {"w": 3}})
        session.run({"fsync": 1, "$db": "admin"})
        session.socket.close()

    def address(self) -> str:
        return f"mongodb://127.0.0.1:{self.port}"

    def connect(self) -> Session:
        return Wire(self.port)

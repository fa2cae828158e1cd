"""MongoDB: one server that journals every write, called through PyMongo. It has no transactions or change streams."""

import functools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pymongo

import cluster
from features.data import ITEMS, Index, Json
from features.system import Local, System, Table
from processes import Servers, listens

OPERATORS = {"=": "$eq", "contains": "$eq", "<": "$lt", ">=": "$gte", "in": "$in"}


def keyed(document: Json) -> Json:
    return document | {"_id": document["id"] + document.get("sort", "")}


def build(documents: Any, index: Index) -> None:
    kind = pymongo.TEXT if index.kind == "words" else pymongo.ASCENDING
    options = {"default_language": "none"} if index.kind == "words" else {"unique": index.kind == "unique"}
    documents.create_index([(field, kind) for field in index.fields], **options)


def aggregate(documents: Any, call: Json, where: Json, order: Json | None) -> list[Json]:
    def path(field: str) -> str:
        return "$" + field.replace(ITEMS, "items.")

    fields = call.get("group_by", [])
    group: Json = {"_id": {f"key{number}": path(field) for number, field in enumerate(fields)}}
    for name, value in call["select"].items():
        [(function, field)] = value.items()
        group[name] = {"$sum": 1} if field is True else {f"${function}": path(field)}
    items = [{"$unwind": "$items"}] * any(field.startswith(ITEMS) for field in fields)
    top = [{"$sort": order | {"_id": 1}}, {"$limit": call["limit"]}] if order else []
    groups = documents.aggregate([{"$match": where}, *items, {"$group": group}, *top])
    return [{"group": dict(zip(fields, found.pop("_id").values(), strict=True)), "values": found} for found in groups]


class Pymongo(Local):
    lacks = frozenset({"transact", "transaction", "watch", "work", "import", "export", "expire", "words"})

    def __init__(self, database: Any) -> None:
        self.database = database

    def translate(self, table: Table, call: Json, lane: int) -> Callable[[], Any]:
        where = {field: {OPERATORS[operator]: value} for field, operator, value in call.get("where", [])}
        if "ids" in call:
            where["_id"] = {"$in": call["ids"]}
        if "id" in call:
            where["id" if table.collection.is_sorted else "_id"] = call["id"]
        return functools.partial(self.call, self.database[table.name], table, call, where)

    def call(self, documents: Any, table: Table, call: Json, where: Json) -> Any:
        order = {call["order_by"]: -1 if call.get("descending") else 1} if "order_by" in call else None
        match call["op"]:
            case "query" if "expand" in call:
                fields = {"_id": 0} | dict.fromkeys(call["expand"]["depot"], 1)
                join = {"from": table.depots, "localField": "depot", "foreignField": "_id", "as": "targets"}
                stages = [{"$match": where}, {"$sort": order}, {"$limit": call["limit"]}]
                stages += [{"$lookup": join | {"pipeline": [{"$project": fields}]}}, {"$unset": "_id"}]
                return [[found, {"depot": found.pop("targets")[0]}] for found in documents.aggregate(stages)]
            case "get" | "batch_get" | "list" | "query":
                fields = {"_id": 0} | dict.fromkeys(call.get("fields", []), 1)
                options = {
                    "skip": call.get("skip", 0),
                    "limit": call.get("limit", 0),
                    "batch_size": call.get("page_size", 0),
                }
                return list(documents.find(where, fields, sort=order, **options))
            case "count":
                return [documents.count_documents(where)]
            case "aggregate":
                return aggregate(documents, call, where, order)
            case "put":
                documents.replace_one(where, call["document"], upsert=True)
            case "batch_write":
                puts = [pymongo.ReplaceOne({"_id": put["id"]}, put["document"], upsert=True) for put in call["writes"]]
                documents.bulk_write(puts, ordered=False)
            case "patch":
                documents.update_one(where, {"$set": call["merge"]})
            case "add" | "edit" | "update_many":
                documents.update_many(where, {"$inc": {call["field"]: call["amount"]}})
            case "delete" | "delete_all" | "delete_many":
                documents.delete_many(where)
            case "index":
                build(documents, call["index"])
        return None


class Mongodb(System):
    def __init__(self, servers: Servers, files: Path) -> None:
        super().__init__("MongoDB", servers, files)
        directory, port = Path(servers.directory, "mongodb"), cluster.free_port()
        directory.mkdir()
        flags = [f"--dbpath={directory}", f"--port={port}", "--bind_ip=127.0.0.1", "--nounixsocket"]
        flags += ["--wiredTigerCacheSizeGB=1", "--setParameter=diagnosticDataCollectionEnabled=false"]
        servers.start("mongodb", ["mongod", *flags])
        servers.wait("MongoDB", lambda: listens(port))
        client: pymongo.MongoClient[Json] = pymongo.MongoClient("127.0.0.1", port, journal=True)
        self.database = servers.enter(client).wide
        self.clients = dict.fromkeys(("rest", "typescript", "python", "asyncio", "rust"), Pymongo(self.database))

    def fill(self, table: Table) -> None:
        documents = self.database.create_collection(table.name)
        if table.collection.count:
            with table.collection.file(self.files).open() as file:
                documents.insert_many(map(keyed, map(json.loads, file)))
        for index in [*table.collection.indexes, *[Index(("id", "sort"))] * table.collection.is_sorted]:
            build(documents, index)

"""The largest and costliest requests that use references, word search or groups of elements, and their data.

A word in parentheses tells a route's name from that in table.py.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from connection import Request
from machines import wait_for
from table import (
    DOCUMENT_BYTES,
    GROUP_BYTES,
    HEAVY_USER,
    PAGE_BYTES,
    SORTED,
    Route,
    Table,
    all_of,
    heavy,
    padded,
    route,
)

CASCADE_DOCUMENTS = 1000
# More large documents than any write may change.
BEYOND_BYTES_DOCUMENTS = 70
GROUPS = 10_000
INDEXED_WORDS = 5000
SEARCH_BYTES = 60 << 10
FIELDS = ["t", "u", "v", "w"]
WORDS = f"WORDS({', '.join(FIELDS)}) MATCH"
# They are all sorted, and end users may use them.
COLLECTIONS = [
    # A full page, whose items each name a large document and a hundred rows.
    "posts",
    # Single documents that name more than a response can hold.
    "hubs",
    # `children` go with their parent, unless one of `blockers` names them. `holders` lose an element.
    *["parents", "children", "blockers", "holders"],
    # They have word indexes: the longest texts, and a full page of texts whose words have the same prefix.
    *["prose", "notes"],
    "elements",
]
BEYOND_A_RESPONSE = ["distinct", "repeated", "longest"]
REFERENCES = {
    "posts": {"large": {"to": "large-items"}, "rows": {"to": "rows"}},
    "hubs": {"large": {"to": "large-items"}},
    "children": {"parent": {"to": "parents", "onDelete": "cascade"}},
    "blockers": {"child": {"to": "children", "onDelete": "restrict"}},
    "holders": {"parents": {"to": "parents", "onDelete": "unset"}},
}
# What a request may get instead of a response or a write that would be too large.
TOO_MUCH = frozenset({"bad-request", "too-large", "query-too-costly", "write-too-costly"})


def words(letter: str, size: int) -> str:
    """They are all different."""
    return " ".join(f"{letter}{n:05x}" for n in range(size // len("a00000 ")))


def characters(size: int) -> str:
    """One run of Chinese characters, with hardly a pair twice. In JSON, each takes six bytes."""
    return "".join(chr(0x4E00 + n * n // 7 % 20_011) for n in range(size // 6))


def refused(costly: Route, refusal: str) -> Route:
    return replace(costly, refusal=refusal)


def at_a_limit(costly: Route, limits: frozenset[str] = TOO_MUCH) -> Route:
    return replace(costly, limits=limits)


class Features:
    def __init__(self, table: Table):
        self.table, self.admin, self.most = table, table.admin, table.most
        self.user, self.size = table.user, table.text_bytes

    def put_all(self, collection: str, documents: dict[str, Any]) -> None:
        puts = [{"sort": sort, "put": document} for sort, document in documents.items()]
        # A larger transaction could exceed the limits on its index rows and its work.
        step = 1 if collection == "prose" else 10 if collection == "notes" else CASCADE_DOCUMENTS
        for first in range(0, len(puts), step):
            self.table.put_all(collection, puts[first : first + step])

    def family(self, parent: str, children: int) -> None:
        self.put_all("parents", {parent: {}})
        self.put_all("children", {f"{parent}{n}": {"parent": parent} for n in range(children)})

    def holding(self, parent: str, count: int, document: dict[str, Any]) -> None:
        self.put_all("parents", {parent: {}})
        self.put_all("holders", {f"{parent}{n}": document | {"parents": [parent]} for n in range(count)})

    def create_data(self) -> None:
        """Needs the table's data."""
        most, states = self.most, {}
        for name in [*COLLECTIONS, "spare-source", "spare-target"]:
            self.admin("PUT", f"/admin/v1/collections/{name}", SORTED)
        for name, references in REFERENCES.items():
            for field, definition in references.items():
                path = f"/admin/v1/collections/{name}/references/{field}"
                self.admin("PUT", path, {"field": field, **definition})
                states[path] = "enforced" if "onDelete" in definition else "declared"
        for name, scope in ("prose", "partition"), ("notes", "collection"):
            path = f"/admin/v1/collections/{name}/indexes/words"
            self.admin("PUT", path, {"fields": [{"field": it, "type": "words"} for it in FIELDS], "scope": scope})
            states[path] = "ready"
        wait_for("the definitions", lambda: all(self.admin("GET", it)["state"] == states[it] for it in states))

        large = [str(n % self.table.large_count) for n in range(1000)]
        rows = [[str((n + 10 * step) % 1000) for step in range(100)] for n in range(most(1000))]
        self.put_all("posts", {str(n): {"large": large[n], "rows": named} for n, named in enumerate(rows)})
        hubs = {"fits": large[:7], "distinct": large[:100], "repeated": [0] * 9999, "longest": [0] * (self.size // 2)}
        self.put_all("hubs", {sort: {"large": named} for sort, named in hubs.items()})

        self.family("beyond", CASCADE_DOCUMENTS + 1)
        self.family("held", most(CASCADE_DOCUMENTS - 1))
        self.put_all("blockers", {"0": {"child": "held0"}})
        self.holding("bytes", most(BEYOND_BYTES_DOCUMENTS), self.table.text)
        self.put_all("parents", {str(n): {} for n in range(200)})

        texts = {"0": words("a", self.size), "run": "東" * (self.size // 6), "pairs": characters(self.size)}
        self.put_all("prose", {sort: {"t": text} for sort, text in texts.items()})
        self.put_all("notes", {str(n): {"n": n, "t": words("a", 700)} for n in range(most(1000))})
        self.put_all("elements", {str(n): {"n": n, "some": list(range(n, n + 100))} for n in range(most(1000))})
        wide = {"many": list(range(most(GROUPS - 1))), "g": "g" * GROUP_BYTES}
        self.put_all("elements", {"wide": wide, "widest": {"all": list(range(max(GROUPS + 1, self.size // 8)))}})

    def routes(self) -> dict[str, Route]:
        return {**self.expansions(), **self.cascades(), **self.searches(), **self.groups(), **self.definitions()}

    def expansions(self) -> dict[str, Route]:
        user, own, rows_bytes = self.user, HEAVY_USER, 100 * self.most(GROUP_BYTES)
        large, page = {"expand": {"large": True}}, {"pageSize": 1000, "scan": True}
        bodies = {"rows": (page | {"expand": {"rows": True}}, rows_bytes), "large": (page | large, PAGE_BYTES // 2)}

        def keys(collection: str, sorts: list[str], fields: Any = True) -> dict[str, Any]:
            expand = {"expand": {"large": fields}}
            return {"keys": [{"collection": collection, "id": own, "sort": sort} | expand for sort in sorts]}

        return {
            "GET /v1/{collection}/{id}/{sort} (expand)": heavy(
                user("GET", f"/v1/hubs/{own}/fits?expand=large", reply_bytes=7 * DOCUMENT_BYTES),
                user("GET", f"/v1/posts/{own}/0?expand=rows,large.n", reply_bytes=rows_bytes),
            ),
            "GET /v1/{collection}/{id}/{sort} (overexpand)": at_a_limit(
                heavy(*(user("GET", f"/v1/hubs/{own}/{sort}?expand=large") for sort in BEYOND_A_RESPONSE))
            ),
            "POST /v1/{collection}/{id}:query (expand)": heavy(
                *(user("POST", f"/v1/posts/{own}:query", *body) for body in bodies.values()),
                # The response is small, however much is read for it.
                user("POST", f"/v1/posts/{own}:query", page | {"expand": {"large": ["n"], "rows": ["n"]}}, 1000),
            ),
            "POST /v1/{collection}:query (expand)": heavy(
                *(self.table.app("POST", "/v1/posts:query", *body) for body in bodies.values())
            ),
            "POST /v1/{collection}/{id}:query (overexpand)": at_a_limit(
                heavy(
                    *(
                        user("POST", f"/v1/hubs/{own}:query", large | {"filter": f'sort = "{it}"'})
                        for it in BEYOND_A_RESPONSE
                    )
                )
            ),
            "POST /v1:batchGet (expand)": heavy(
                user("POST", "/v1:batchGet", keys("posts", list(map(str, range(7)))), 7 * DOCUMENT_BYTES),
                user("POST", "/v1:batchGet", keys("posts", list(map(str, range(self.most(100)))), ["n"])),
            ),
            "POST /v1:batchGet (overexpand)": at_a_limit(
                heavy(
                    *(
                        user("POST", "/v1:batchGet", keys("hubs", [sort] * self.most(100)))
                        for sort in ("fits", *BEYOND_A_RESPONSE)
                    )
                )
            ),
        }

    def cascades(self) -> dict[str, Route]:
        """A refused cascade leaves its documents, so every request does the whole work again."""
        user, most, name = self.user, self.most, "DELETE /v1/{collection}/{id}/{sort}"

        def deletion(parent: str, before: Callable[[], object] = lambda: None) -> Route:
            request = user("DELETE", f"/v1/parents/{HEAVY_USER}/{parent}")
            return heavy(request, before=before, also="document-not-found")

        def in_steps(parent: str, before: Callable[[], object] = lambda: None) -> Route:
            return heavy(user("POST", f"/v1/parents/{HEAVY_USER}/{parent}:deleteInSteps"), before=before)

        steps = "POST /v1/{collection}/{id}/{sort}:deleteInSteps"
        # Each replaces all the references of the other.
        arrays = [{"parents": list(range(first, first + 100))} for first in (0, 100)]
        puts = [{"put": {"id": HEAVY_USER, "sort": "0", "document": arrays[n % 2]}} for n in range(most(100))]
        # A refused write of a batch does not end the batch.
        deletes = [{"delete": {"id": HEAVY_USER, "sort": "beyond"}}] * most(100)
        return {
            f"{name} (cascade)": deletion("most", partial(self.family, "most", most(CASCADE_DOCUMENTS - 1))),
            f"{name} (unset)": deletion("unset", partial(self.holding, "unset", most(CASCADE_DOCUMENTS - 1), {})),
            f"{name} (restrict)": refused(deletion("held"), "still-referenced"),
            f"{name} (beyond)": refused(deletion("beyond"), "cascade-too-large"),
            f"{name} (bytes)": at_a_limit(deletion("bytes"), frozenset({"cascade-too-large"})),
            f"{steps} (cascade)": in_steps("steps", partial(self.family, "steps", most(2 * CASCADE_DOCUMENTS))),
            f"{steps} (restrict)": refused(in_steps("held"), "still-referenced"),
            "POST /v1/{collection}/{id}:deleteInSteps": route(user("POST", f"/v1/scratch/{HEAVY_USER}:deleteInSteps")),
            "POST /v1/{collection}:batchWrite (references)": at_a_limit(
                heavy(
                    user("POST", "/v1/holders:batchWrite", {"writes": puts}),
                    user("POST", "/v1/parents:batchWrite", {"writes": deletes}),
                ),
                frozenset({"cascade-too-large", "write-too-costly"}),
            ),
        }

    def searches(self) -> dict[str, Route]:
        user, most, own, size = self.user, self.most, HEAVY_USER, self.size
        texts = [words("b", size), words("c", size), characters(size), "é" * (size // 6)]
        # Few enough words for an index to give each a row, and no word in common.
        short = [words(letter, most(INDEXED_WORDS * len("a00000 "))) for letter in "de"]
        puts = [{"put": {"id": own, "sort": "new", "document": {"t": short[n % 2]}}} for n in range(most(100))]
        long_puts = [{"put": {"id": own, "sort": f"new{n}", "document": {"t": texts[n % 4]}}} for n in range(7)]
        negations = all_of(most(63), lambda n: f'NOT {WORDS} "z{n}"')
        # Each of its words occurs. The run nearly occurs at every position.
        longest = f'{WORDS} "{words("a", most(SEARCH_BYTES))}"', f'{WORDS} "{"東" * most(SEARCH_BYTES // 6)}京"'
        # Every word of every note has this prefix.
        common = {"filter": f'{WORDS} "a"', "orderBy": "MATCH desc, n", "pageSize": 1000, "totalSize": True}

        def in_prose(condition: str, reply_bytes: int = 0) -> Request:
            return user("POST", f"/v1/prose/{own}:query", {"filter": condition}, reply_bytes)

        def check(condition: str) -> Request:
            ops = [{"collection": "prose", "sort": "0", "check": True, "if": condition}]
            return user("POST", f"/v1/partitions/{own}:transact", {"ops": ops})

        return {
            "PUT /v1/{collection}/{id}/{sort} (words)": heavy(
                *(user("PUT", f"/v1/prose/{own}/new", {"t": text}, len(text)) for text in texts + short)
            ),
            "POST /v1/{collection}:batchWrite (words)": at_a_limit(
                heavy(*(user("POST", "/v1/prose:batchWrite", {"writes": writes}) for writes in (puts, long_puts))),
                frozenset({"write-too-costly"}),
            ),
            "POST /v1/{collection}/{id}:query (words)": heavy(
                in_prose(f'sort = "0" AND {negations}', size // 2),
                in_prose(f'{WORDS} "a00001 a"', size // 2),
                also="query-too-costly",
            ),
            "POST /v1/{collection}/{id}:query (long search)": at_a_limit(heavy(*map(in_prose, longest))),
            "POST /v1/{collection}:query (words)": at_a_limit(
                heavy(self.table.app("POST", "/v1/notes:query", common, 700 * most(1000))),
                frozenset({"query-too-costly"}),
            ),
            "POST /v1/partitions/{id}:transact (words)": at_a_limit(heavy(check(negations), check(longest[0]))),
        }

    def groups(self) -> dict[str, Route]:
        def grouped(collection: str, paths: list[str], reply_bytes: int = 0) -> Request:
            body = {"groupBy": paths, "select": {f"v{n}": {"sum": "n"} for n in range(16)}}
            return self.user("POST", f"/v1/{collection}/{HEAVY_USER}:aggregate", body, reply_bytes)

        name = "POST /v1/{collection}/{id}:aggregate"
        return {
            f"{name} (elements)": heavy(
                grouped("elements", [".some[]"], 10_000), grouped("dense-items", [".a[]"]), also="query-too-costly"
            ),
            # One document's value is copied into each of its groups.
            f"{name} (wide)": at_a_limit(heavy(grouped("elements", [".many[]", "g"])), frozenset({"query-too-costly"})),
            f"{name} (beyond)": refused(heavy(grouped("elements", [".all[]"])), "query-too-costly"),
        }

    def definitions(self) -> dict[str, Route]:
        operator, name = self.table.operator, "/admin/v1/collections/{name}/references"
        listing, definition = (
            name.format(name="spare-source"),
            {"field": "f", "to": "spare-target", "onDelete": "unset"},
        )
        path = f"{listing}/spare"
        create = partial(self.admin, "PUT", path, definition)
        return {
            f"PUT {name}/{{reference}}": route(operator("PUT", path, padded(definition))),
            f"GET {name}": route(operator("GET", listing, reply_bytes=50), before=create),
            f"GET {name}/{{reference}}": route(operator("GET", path), before=create),
            f"DELETE {name}/{{reference}}": route(
                operator("DELETE", path, self.table.ignored), before=create, also="not-found"
            ),
        }

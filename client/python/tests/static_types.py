"""Checked by mypy, never run: the types that users see. An `ignore` that is not needed is an error."""

from typing import TypedDict

from typing_extensions import assert_type

import borough


class User(TypedDict):
    name: str


def synchronous(db: borough.Client) -> None:
    users = db.collection("users", User)
    assert_type(users.get("a"), borough.Document[User] | None)
    assert_type(users.update("a", lambda user: user).data, User)
    assert_type([user.data for user in users.query({"name": "a"})], list[User])
    assert_type(users.query().select("name").all(), list[borough.Document[borough.Json]])
    assert_type(next(users.watch()).document, User | None)
    assert_type(users.partition("a").query(limit=1).first(), borough.Document[User] | None)
    [found] = users.partition("a").query(borough.matches("name", "a"), expand={"boss": True, "friends": ["name"]}).all()
    assert_type(found.target("boss", User), User | None)
    assert_type(found.targets("friends", User), list[User | None])
    assert_type(users.get("a", expand={"boss": True}), borough.Document[User] | None)
    users.get("a", expand=["boss"])  # type: ignore[arg-type]
    users.partition("a").query(partition="b")  # type: ignore[call-arg]
    users.put("a", {"name": 1})  # type: ignore[typeddict-item]
    users.edit("a", marge={})  # type: ignore[call-arg]
    users.query('name = "a"')  # type: ignore[arg-type]


async def asynchronous(db: borough.AsyncClient) -> None:
    async def rename(user: User) -> User:
        return user

    users = db.session().collection("users", User)
    assert_type((await users.update("a", rename)).data, User)
    assert_type([item.data async for item in users.list()], list[User])
    assert_type(await db.subscription("mail", User).pull(), list[borough.Job[User]])

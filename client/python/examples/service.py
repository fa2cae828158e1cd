"""A FastAPI service with users, a cache and a job worker. With `borough dev` running, in this folder:

pip install .. fastapi uvicorn
borough apply schema.toml
uvicorn service:app
"""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

from fastapi import FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

import borough

Text = Annotated[str, Field(min_length=1, max_length=60)]


class Profile(BaseModel):
    name: Text
    email: Text
    team: Text


class User(Profile):
    id: str


class UserPage(BaseModel):
    users: list[User]
    next: str | None


class TeamReport(BaseModel):
    members: int


class Welcome(BaseModel):
    """A job, stored under its user's id."""

    name: str


class Message(BaseModel):
    text: str


def create_app(db: borough.AsyncClient) -> FastAPI:
    users = db.collection("users", User)
    cache = db.collection("cache", TeamReport)
    jobs = db.collection("jobs", Welcome)
    inbox = db.collection("inbox", Message)

    async def welcome(job: borough.Job[Welcome]) -> None:
        if job.document is None:
            return
        # A job can run twice, so the message has a fixed key. The check spares a user who has left meanwhile.
        message = Message(text=f"Welcome, {job.document.name}!")
        with suppress(borough.PreconditionFailed):
            await db.transact([users.ops.check(job.id, if_match="*"), inbox.ops.put((job.id, "welcome"), message)])

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        stop = asyncio.Event()
        async with db:
            worker = asyncio.create_task(db.subscription("welcome", Welcome).run(welcome, stop=stop))
            try:
                yield
            finally:
                stop.set()
                await worker

    app = FastAPI(lifespan=lifespan)

    @app.exception_handler(borough.BoroughError)
    async def explain(_: Request, error: borough.BoroughError) -> JSONResponse:
        match error:
            case borough.UniqueViolation():
                return JSONResponse({"detail": f"this {error.field} is taken"}, 409)
            case borough.PreconditionFailed():
                return JSONResponse({"detail": "the user has changed; read it again"}, 412)
            case borough.InvalidRequest():
                return JSONResponse({"detail": "the request is invalid"}, 400)
            case borough.OutcomeUnknown():
                return JSONResponse({"detail": "the change may have been made; repeat the request"}, 504)
            case borough.Unavailable():
                return JSONResponse({"detail": "nothing has changed; try again"}, 503)
        raise error

    @app.post("/users", status_code=201)
    async def sign_up(profile: Profile, idempotency_key: Annotated[uuid.UUID | None, Header()] = None) -> User:
        """Stores the user and the job together. A repeat with the same `Idempotency-Key` returns the same user."""
        key = idempotency_key or uuid.uuid4()
        user = User(id=uuid.uuid5(key, "user").hex, **profile.model_dump())
        writes = [users.ops.put(user.id, user, if_absent=True), jobs.ops.put(user.id, Welcome(name=user.name))]
        await db.transact(writes, idempotency_key=str(key))
        return user

    @app.get("/users/{id}")
    async def get_user(id: str, response: Response) -> User:
        if (user := await users.get(id)) is None:
            raise HTTPException(404, "no such user")
        response.headers["ETag"] = user.etag
        return user.data

    @app.put("/users/{id}")
    async def replace_user(id: str, profile: Profile, if_match: Annotated[str, Header()]) -> User:
        return (await users.put(id, User(id=id, **profile.model_dump()), if_match=if_match)).data

    @app.delete("/users/{id}", status_code=204)
    async def erase_user(id: str) -> None:
        """The user, the job and the messages share an id, so one call deletes them all."""
        await db.delete_partition(id)

    @app.get("/users/{id}/inbox")
    async def read_inbox(id: str) -> list[Message]:
        return [item.data async for item in inbox.list(id, limit=100)]

    @app.get("/teams/{team}/users")
    async def list_team(team: Text, page: str | None = None) -> UserPage:
        found = await users.query({"team": team}, order_by="name", page_size=20).page(page)
        return UserPage(users=[user.data for user in found.items], next=found.next_page_token)

    @app.get("/teams/{team}/report")
    async def report(team: Text) -> TeamReport:
        """Cached for a minute. Shortly before that ends, one request renews it while the others use the old one."""
        cached = await cache.get(f"team:{team}", refresh_ahead=5)
        if cached and not cached.refresh:
            return cached.data
        fresh = TeamReport(members=await users.count({"team": team}))
        with suppress(borough.Unavailable, borough.OutcomeUnknown):
            await cache.put(f"team:{team}", fresh)
        return fresh

    return app


app = create_app(borough.AsyncClient())

"""Tests of the example service, on a throwaway cluster."""

import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from borough.testing import Cluster
from service import create_app


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(Path(__file__).with_name("schema.toml")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def api(cluster: Cluster) -> Iterator[TestClient]:
    with TestClient(create_app(cluster.async_client())) as api:
        yield api


def profile(name: str, team: str = "core") -> dict[str, str]:
    return {"name": name, "email": f"{name}@example.com", "team": team}


def test_a_new_user_is_welcomed_and_can_be_erased(api: TestClient) -> None:
    user = f"/users/{api.post('/users', json=profile('ada')).json()['id']}"
    deadline = time.monotonic() + 60
    while not (messages := api.get(f"{user}/inbox").json()) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert messages == [{"text": "Welcome, ada!"}]
    assert api.delete(user).status_code == 204
    assert (api.get(user).status_code, api.get(f"{user}/inbox").json()) == (404, [])


def test_a_repeated_sign_up_returns_the_same_user_and_another_is_refused(api: TestClient) -> None:
    key = {"Idempotency-Key": str(uuid.uuid4())}
    first, again = (api.post("/users", json=profile("bob"), headers=key) for _ in range(2))
    assert (again.status_code, again.json()) == (201, first.json())
    taken = api.post("/users", json=profile("BOB"))
    assert (taken.status_code, taken.json()) == (409, {"detail": "this email is taken"})


def test_a_stale_edit_is_refused(api: TestClient) -> None:
    user = f"/users/{api.post('/users', json=profile('cy')).json()['id']}"
    version = {"If-Match": api.get(user).headers["ETag"]}
    assert api.put(user, json=profile("cyd"), headers=version).json()["name"] == "cyd"
    assert api.put(user, json=profile("cyril"), headers=version).status_code == 412
    assert api.get("/users/%2E").status_code == 400


def test_a_team_is_listed_in_pages(api: TestClient) -> None:
    names = [f"member{number:02}" for number in range(25)]
    for name in reversed(names):
        api.post("/users", json=profile(name, "large"))
    first = api.get("/teams/large/users").json()
    second = api.get("/teams/large/users", params={"page": first["next"]}).json()
    assert [user["name"] for user in first["users"] + second["users"]] == names
    assert second["next"] is None


def test_a_report_is_cached_and_renewed_before_it_expires(api: TestClient, cluster: Cluster) -> None:
    with cluster.client() as db:
        cache = db.collection("cache")
        assert api.get("/teams/ops/report").json() == {"members": 0}
        cache.patch("team:ops", {}, ttl=3600)
        api.post("/users", json=profile("dee", "ops"))
        assert api.get("/teams/ops/report").json() == {"members": 0}
        cache.patch("team:ops", {}, ttl=4)
        assert api.get("/teams/ops/report").json() == {"members": 1}

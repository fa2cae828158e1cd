"""What each route must do with a request that has no token."""

from collections.abc import Sequence
from dataclasses import replace

from connection import Request
from table import Route, route

# SECURITY.md lists what these reveal. Every other route must refuse.
OPEN_ROUTES = {"GET /docs", "GET /livez", "GET /metrics", "GET /openapi.json", "GET /readyz"}


def without_token(name: str, requests: Sequence[Request]) -> Route:
    """The `requests` of the route `name`, without their tokens."""
    stripped = (replace(request, token="", reply_bytes=0) for request in requests)
    return route(*stripped, refusal=None if name in OPEN_ROUTES else "unauthorized")

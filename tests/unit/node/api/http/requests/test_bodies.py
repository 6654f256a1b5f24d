"""Every route reports an invalid request body instead of misinterpreting it."""

import gzip
import re
from pathlib import Path

from node.api.http.endpoints.table import all_routes
from node.api.http.requests.context import Route
from tests.support.api.http_api import Node, serving
from tests.support.timing.work import counted
from tests.unit.node.api.http.support_api import text

GZIP = {"Content-Encoding": "gzip"}
SAYS_NOTHING = {
    "/v1/session/create", "/v1/acl/bootstrap", "/v1/acl/token/{id}/clone", "/v1/operator/join-token",
    "/v1/acl/templated-policy/preview/{name:.+}", "/v1/agent/connect/answer/{id:.*}", "/v1/operator/debug/partition",
    "/v1/acl/token", "/v1/mesh/simulate", "/v1/agent/join/{address:.*}",
}  # fmt: skip
"""Where an empty body asks for what is usual."""


def writing() -> list[tuple[str, Route]]:
    """Return the routes that read a body, with the method."""
    found = [(method, route) for route in all_routes() for method in route.methods if route.body is not None]
    return [(method, route) for method, route in found if method in ("PUT", "POST")]


async def answers(
    node: Node, body: bytes, headers: dict[str, str], *, json: bool = True
) -> dict[str, tuple[int, str]]:
    """Send a body to every route that reads one; return the answers that are not a client's mistake."""
    found = {}
    for method, route in writing():
        if json and route.body is bytes:
            continue
        path = re.sub(r"\{[^}]*\}", "x", route.path) + "?source=a&destination=b"
        found[route.path] = await text(node, method, path, data=body, headers=headers)
    return {path: answer for path, answer in found.items() if not 400 <= answer[0] < 500}


async def test_no_route_accepts_an_invalid_body(tmp_path: Path) -> None:
    whole = gzip.compress(b'{"Name": "web"}')
    async with serving(tmp_path) as node:
        assert not await answers(node, b'{"Name": "web"}', GZIP, json=False)
        assert not await answers(node, whole[:-9], GZIP, json=False)
        assert not await answers(node, whole, {"Content-Encoding": "zstd"}, json=False)
        assert not await answers(node, '{"Name": "café"}'.encode("latin-1"), {})
        assert not await answers(node, b'{"Name": "web", "Name": "api"}', {})
        assert (await answers(node, b"", {})).keys() <= SAYS_NOTHING


async def test_an_empty_body_resets_nothing(tmp_path: Path) -> None:
    path = "/v1/connect/intentions/exact?source=web&destination=db"
    async with serving(tmp_path) as node:
        await node.put(path, {"Action": "deny", "Description": "by hand"})
        for body, what in ((b"", "empty"), (b" \n", "empty"), (b"null", "null")):
            assert await text(node, "PUT", path, data=body) == (400, f"Request decode failed: the body is {what}")
        assert (await node.get(path))["Description"] == "by hand"


async def test_a_compressed_body_is_treated_as_its_decompressed_content(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        assert await text(
            node, "PUT", "/v1/kv/a", data=gzip.compress(b"one") + gzip.compress(b"two"), headers=GZIP
        ) == (200, "true")
        assert (await node.get("/v1/kv/a"))[0]["Value"] == "b25ldHdv"
        bomb = gzip.compress(bytes(64 << 20))
        assert (await text(node, "PUT", "/v1/kv/a", data=bomb, headers=GZIP))[0] == 413


async def test_a_body_may_use_the_charset_in_its_content_type(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for charset in ("iso-8859-1", "windows-1252", "utf-16"):
            body = f'{{"Name": "café-{charset}"}}'.encode(charset)
            typed = {"Content-Type": f"application/json; charset={charset}"}
            assert (await text(node, "PUT", "/v1/agent/service/register", data=body, headers=typed))[0] == 200
        assert sorted(await node.get("/v1/agent/services")) == ["café-iso-8859-1", "café-utf-16", "café-windows-1252"]
        typed = {"Content-Type": "application/json; charset=none"}
        assert (await text(node, "PUT", "/v1/agent/service/register", data=b"{}", headers=typed))[0] == 400


async def test_a_long_content_type_costs_no_more_than_a_short_one(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        calls = []
        for parameters in ("", ";a=b" * 1000):
            typed = {"Content-Type": f'application/json{parameters}; Charset="iso-8859-1"'}
            with counted() as work:
                body = '{"Name": "café"}'.encode("iso-8859-1")
                assert (await text(node, "PUT", "/v1/agent/service/register", data=body, headers=typed))[0] == 200
            calls.append(work.calls)
        assert calls[1] < 5 * calls[0]


async def test_the_streams_in_a_compressed_body_are_bounded(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for streams, status in ((1024, 200), (1025, 400)):
            assert (await text(node, "PUT", "/v1/kv/a", data=gzip.compress(b"") * streams, headers=GZIP))[0] == status

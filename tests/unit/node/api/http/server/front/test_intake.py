"""A burst of requests starts in turns with those of other callers."""

from pathlib import Path

import pytest

from node.api.http.server.front.connection import Connection
from node.api.http.server.front.intake import REQUESTS_PER_ITERATION
from tests.support.api.http_api import serving
from tests.support.promises import eventually
from tests.unit.node.api.http.server.front.support_front import get


@pytest.mark.parametrize(
    "other",
    [
        get("/v1/kv/a?token=b"),
        get("/v1/kv/a", b"x-consul-token: b\r\n"),
        get("/v1/kv/a", b"Authorization: Bearer b\r\n"),
    ],
    ids=["query", "header", "bearer"],
)
async def test_another_token_overtakes_a_burst(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, other: bytes) -> None:
    started: list[bytes] = []
    async with serving(tmp_path) as node:
        monkeypatch.setattr(Connection, "_run_handler", lambda _, head, body: started.append(head.raw))
        for request in (*(get(f"/v1/kv/{number}") for number in range(200)), other):
            Connection(node.runner.listener).data_received(request)
        await eventually(lambda: len(started) == 201)
        assert started.index(other) <= REQUESTS_PER_ITERATION + 1

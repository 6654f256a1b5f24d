"""A request that runs again, because the leader has found its token outdated."""

from types import SimpleNamespace

import pytest
from multidict import MultiDict

from node.api.http.requests.options import read_options
from node.backend.acl import token_versions
from node.backend.acl.token_versions import current_lookups, with_current_tokens
from node.errors import OutdatedToken


@pytest.mark.parametrize(("waited_s", "left_s"), [(0, 60), (45, 15), (64, 0)])
async def test_a_blocking_query_keeps_its_deadline(
    monkeypatch: pytest.MonkeyPatch, waited_s: int, left_s: int
) -> None:
    clock = SimpleNamespace(now=100.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(token_versions, "time", clock)
    waits_s = []

    async def request() -> None:
        waits_s.append(read_options(MultiDict(index="7", wait="60s"), {}).wait_s)
        if len(waits_s) == 1:
            current_lookups().versions["hash"] = b"old"
            clock.now += waited_s
            raise OutdatedToken

    await with_current_tokens(request)
    first_s, second_s = waits_s
    assert 60 <= first_s <= 64
    assert left_s <= second_s <= left_s * 17 / 16

"""A filter in one file, with one line in the chain, acts in every role and HTTP version."""

import pytest

from proxy.filters import chain
from proxy.filters.context import FilterContext
from tests.unit.proxy.filters import stamp_filter
from tests.unit.proxy.filters.stage import every_role_and_version, stage


@every_role_and_version
async def test_a_new_filter_runs_in_every_role_and_http_version(case, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain, "FILTERS", [stamp_filter.build, *chain.FILTERS])
    async with stage(case) as s:
        stamps = {f"x-stamp-{s.caller.service}", "x-stamp-api"}
        for path in ("/a", "/a/later"):
            response = await s.request(path, b"body")
            assert (response.status, s.server.seen[-1].body) == (200, b"body")
            assert stamps <= response.headers.keys()
            assert stamps <= s.server.seen[-1].headers.keys()
        rejected = await s.request("/a/coffee")
        assert (rejected.status, rejected.headers[f"x-stamp-{s.caller.service}"]) == (418, "1")
        assert b"no coffee here" in rejected.body
        assert (await s.request("/a/broken")).status == 500
        assert len(s.server.seen) == 2


def test_filters_that_are_not_configured_are_not_in_the_pipeline() -> None:
    pipeline = chain.build_pipeline(FilterContext("api"))
    assert [type(one).__name__ for one in pipeline.filters] == ["ConcealBehindGateway"]
    assert not pipeline.edits_responses
    assert not pipeline.observes

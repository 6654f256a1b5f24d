"""A filter is compiled and applied in slices, on a CPU clock that only its comparisons advance."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.api.http.reads import selectors
from node.backend.fairness import scheduler
from raftstate.model.rows.catalog import Node, ServiceInstance
from raftstate.model.values import filter as filters
from raftstate.state.commands import CatalogRegister
from tests.support.api.acl import ROOT, ask, guarded


@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("health/service/web", "Service.ID"),
        ("health/service/wide", "Service.ID"),
        ("catalog/node/web", "ID"),
        ("catalog/services", "ServiceID"),
        ("discovery/prometheus", "ServiceID"),
    ],
)
async def test_no_iteration_runs_many_comparisons(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, field: str
) -> None:
    filters.load_parser()
    used_ms = 0

    def spend(text: str) -> SimpleNamespace:
        nonlocal used_ms
        used_ms += 1
        return SimpleNamespace(search=spend)

    monkeypatch.setattr(filters, "compile_regex", spend)
    monkeypatch.setattr(selectors, "perf_counter", lambda: used_ms / 1000)
    monkeypatch.setattr(
        scheduler, "time", SimpleNamespace(thread_time=lambda: used_ms / 1000, monotonic=lambda: used_ms / 1000)
    )
    async with guarded(tmp_path) as node:
        for number, name in enumerate(["web", *["wide"] * 130]):
            await node.backend.apply(
                CatalogRegister(Node(name, "10.0.0.1"), ServiceInstance(name, f"i{number}", name))
            )
        expression = " and ".join([f'{field} matches "{path}"'] * 30)
        read = asyncio.create_task(ask(node, "GET", f"/v1/{path}?filter={expression}", ROOT))
        while not read.done():
            before_ms = used_ms
            await asyncio.sleep(0)
            assert used_ms - before_ms < 15
        assert read.result()[0] == 200
        assert used_ms >= 60


async def test_the_expressions_of_a_filter_share_one_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    def expression(pattern: str, count: int) -> str:
        return " or ".join(f"Node matches `{pattern}{number}`" for number in range(count))

    monkeypatch.setattr(selectors, "REGEX_INSTRUCTIONS_MAX", 20_000)
    monkeypatch.setattr(selectors, "CACHED_INSTRUCTIONS_MAX", 20_000)
    monkeypatch.setattr(selectors, "_FILTERS", {})
    with pytest.raises(filters.BadFilter, match="more than 20,000 instructions"):
        await selectors.row_filter(expression("a{1000}", 512), Node)
    for letter in "ab":
        matches = await selectors.row_filter(expression(letter + "{1000}", 15), Node)
        assert await matches(Node(letter * 1000 + "7", ""))
    assert len(selectors._FILTERS) == 1

"""Large results: one version, cut into pages that survive changes, and shared between readers."""

import asyncio
import random

import pytest

from node.backend.fairness import pages
from node.backend.fairness.pages import PagedRows, paginate
from node.backend.state_reads import large_results
from node.backend.state_reads.large_results import LargeResults, Version
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kv import group_keys
from raftstate.state import catalog_queries, ordered_rows, service_intentions
from raftstate.state import commands as c
from raftstate.state.result import Scan, scan_of
from tests.support.api.local_backend import LocalBackend
from tests.support.timing.virtual_time import in_virtual_time


async def test_a_change_replaces_few_pages_and_every_server_cuts_alike() -> None:
    chance = random.Random(1)
    rows = [f"key-{number}" for number in range(5000)]
    previous = await paginate(rows)
    for number in range(40):
        at = chance.choice([0, len(rows), chance.randrange(len(rows))])
        rows[at : at + chance.randrange(3)] = [f"new-{number}"] * chance.randrange(2)
        current = await paginate(scan_of(rows, list), previous)
        assert current == rows
        assert len(set(current.pages) - set(previous.pages)) <= 3
        assert [page.digest for page in current.pages] == [page.digest for page in (await paginate(rows)).pages]
        previous = current


async def test_a_listing_of_keys_is_unaffected_by_later_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ordered_rows, "BLOCK_ROWS_MAX", 8)
    chance = random.Random(2)
    backend = LocalBackend()
    stored: dict[str, bytes] = {}
    started = []
    for number in range(2000):
        key = "".join(chance.choices("ab/", k=chance.randint(1, 8)))
        if key in stored and chance.random() < 0.5:
            del stored[key]
            await backend.apply(c.KVDelete(key))
        else:
            stored[key] = b"%d" % number
            await backend.apply(c.KVSet(key, stored[key]))
        if number % 50 == 0:
            expected = {name: stored[name] for name in sorted(stored) if name[0] == key[0]}
            entries = backend.reads.start("kv.list", {"prefix": key[0]}).value
            folders = backend.reads.start("kv.keys", {"prefix": key[0], "separator": "/"}).value
            started.append((key[0], expected, entries, folders))
    assert isinstance(entries, Scan)
    for prefix, expected, entries, folders in started:
        assert [(row.key, row.value) for row in entries] == list(expected.items())
        assert list(folders) == group_keys(list(expected), prefix, "/")
    await backend.close()


@pytest.mark.parametrize("query", ["health.service", "catalog.service", "health.state"])
async def test_a_scan_of_the_catalog_is_unaffected_by_later_writes(
    monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    monkeypatch.setattr(catalog_queries, "SORTED_CHECKS_MAX", 10)
    backend = LocalBackend()
    for id in map(str, range(200)):
        check = Check(node="n1", check_id=id, name=id, service_id=id, status="passing")
        await backend.apply(c.CatalogRegister(Node("n1", "10.0.0.1"), ServiceInstance("n1", id, "web"), (check,)))
    scan = backend.reads.start(query, {"state": "passing"} if query == "health.state" else {"service": "web"}).value
    before = list(scan)
    await backend.apply(c.DeregisterNode("n1"))
    assert (type(scan), len(before)) == (Scan, 200)
    assert list(scan) == before
    await backend.close()


@pytest.mark.parametrize(
    ("query", "params"),
    [
        ("kv.list", {"prefix": "app/"}),
        ("kv.keys", {"prefix": "app/"}),
        ("health.state", {}),
        ("health.state", {"state": "critical"}),
        ("intentions.list", {}),
        ("config.list", {"kind": "service-defaults"}),
        ("config.list", {"kind": "service-intentions"}),
    ],
)
async def test_a_list_follows_its_rows_and_survives_other_writes(
    monkeypatch: pytest.MonkeyPatch, query: str, params: dict[str, str]
) -> None:
    monkeypatch.setattr(catalog_queries, "SORTED_CHECKS_MAX", 10)
    monkeypatch.setattr(ordered_rows, "BLOCK_ROWS_MAX", 16)
    backend = LocalBackend()
    has_intentions = query == "intentions.list" or params.get("kind") == "service-intentions"

    async def write(name: str, text: str) -> None:
        command: c.Command = c.KVSet(f"app/{name}", text.encode())
        if query == "health.state":
            check = Check(node="n1", check_id=name, name=name, output=text)
            command = c.CatalogRegister(Node("n1", "10.0.0.1"), None, (check,))
        elif has_intentions:
            row = Intention(id=name, source_name="web", destination_name=name, action="allow", description=text)
            command = c.UpsertIntention(row)
        elif query == "config.list":
            command = c.SetConfigEntry("service-defaults", name, {"Meta": {"text": text}})
        (await backend.apply(command)).unwrap()

    async def read() -> PagedRows:
        return (await backend.reads.large_result(query, params, backend.machine.store.index)).rows

    for number in range(140):
        await write(f"n{number:03}", "old")
    for count, name in ((140, "n070"), (141, "n070a"), (142, "a"), (143, "z")):
        before = await read()
        await backend.apply(c.KVSet("other", name.encode()))
        with monkeypatch.context() as patch:  # no row is built or compared again
            patch.delattr(service_intentions, "_entry_response")
            if not has_intentions:
                patch.delattr(pages, "_is_unchanged")
            assert await read() is before
        await write(name, "new")
        after = await read()
        assert (len(after), after) == (count, backend.reads.query(query, params).value)
        assert after != before or (query, name) == ("kv.keys", "n070")
    await backend.close()


class Source:
    def __init__(self) -> None:
        self.index = 1
        self.loads = 0
        self.results = LargeResults()

    async def load(self, previous: PagedRows | None) -> Version:
        self.loads += 1
        index = self.index
        return Version(await paginate(["x" * 100] * 1000), index, index)

    def read(self, key: str = "") -> asyncio.Task[Version]:
        return asyncio.create_task(self.results.get(key, self, self.index, self.load))


async def test_readers_share_only_a_version_that_is_as_new_as_their_arrival() -> None:
    source = Source()
    early = [source.read() for _ in range(5)]
    await asyncio.sleep(0)
    source.index = 2
    late = [source.read() for _ in range(5)]
    assert [version.index for version in await asyncio.gather(*early, *late)] == [1] * 5 + [2] * 5
    assert source.loads == 2
    assert source.results.peek("", Source(), 1) is None


async def test_a_waiting_reader_takes_over_from_one_that_leaves() -> None:
    source = Source()
    first = source.read()
    second = source.read()
    await asyncio.sleep(0)
    first.cancel()
    assert len((await second).rows) == 1000


async def test_the_least_recently_used_results_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_results, "BYTES_MAX", 250_000)
    source = Source()
    for key in "abac":
        await source.read(key)
    assert [key for key in "abc" if source.results.peek(key, source, 1)] == ["a", "c"]


@in_virtual_time
async def test_a_result_is_dropped_only_after_idling_and_loaded_again_on_return() -> None:
    source = Source()
    for _ in range(3):
        await source.read()
        await asyncio.sleep(large_results.IDLE_S - 1)
    assert source.loads == 1
    await asyncio.sleep(2)
    assert source.results.peek("", source, 1) is None
    await source.read()
    assert source.loads == 2


@in_virtual_time
async def test_replaced_and_dropped_results_free_their_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_results, "BYTES_MAX", 250_000)
    source = Source()
    await source.read("dropped")
    await asyncio.sleep(large_results.IDLE_S + 1)
    for source.index in (1, 2, 3):
        await source.read("a")
    await source.read("b")
    assert [key for key in "ab" if source.results.peek(key, source, 3)] == ["a", "b"]


async def test_rows_that_were_deleted_leave_the_next_version() -> None:
    rows = [f"key-{number}" for number in range(1000)]
    previous = await paginate(rows)
    for remaining in (rows[:-1], rows[: len(previous.pages[0].rows)], rows[1:], []):
        assert await paginate(remaining, previous) == remaining

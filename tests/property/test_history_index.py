"""A listing that skips segments by their names is the same as one that reads every record."""

import random
from itertools import batched
from pathlib import Path

import pytest

from node.backend.protocol import history_rpcs as h
from node.observability.history import archive, excerpts, listing, streams
from node.observability.history.archive import Archive
from node.observability.history.segments import SegmentFiles
from node.observability.history.selection import Viewer
from raftstate.acl import DENY, WRITE, compile_rules, parse_rules
from raftstate.entries import KINDS
from raftstate.state.commands import Batch, BatchChange, KVSet
from tests.support.state.history import EVERYTHING, Recorded

pytestmark = pytest.mark.slow
NAMES = ("web", "web-1", "api", "db", "*", "é")
KEYS = ("app/web/a", "app/web/ab", "app/api/a", "web", "line\nbreak")
OTHER_KINDS = (h.POLICY, h.QUERY, *sorted(h.EVENT_KINDS - {h.CHECK}), *sorted(h.UNKEPT_KINDS), *KINDS, "unknown")
SMALL_SEGMENTS = {"bytes_max": 2 * 1024 * 1024}


def change_of(draw: random.Random) -> h.RowChange:
    first, second, node = draw.choices(NAMES, k=3)
    source = draw.choice((first, f"{first}:{node}", f"eu/{first}"))
    destination = draw.choice((second, f"{second}:{node}"))
    instance = draw.choice(("", "one"))
    return draw.choice([
        h.RowChange(h.KEY, draw.choice(KEYS), h.UPDATED),
        h.RowChange(h.INTENTION, f"{source}/{destination}", h.UPDATED, services=(second, first)),
        h.RowChange(h.SERVICE, first, h.UPDATED, services=(first, second), node=node, instance="one"),
        h.RowChange(h.CHECK, f"{node}/up", "critical", services=(first,), node=node, instance=instance),
        h.RowChange(draw.choice(OTHER_KINDS), first, h.UPDATED, services=(second,)),
    ])  # fmt: skip


def viewer_of(draw: random.Random) -> Viewer:
    rules = [f'{name} = "read"' for name in ("acl", "operator", "mesh", "peering") if draw.random() < 0.1]
    for resource in ("key", "service", "node", "event", "query"):
        names = ("app/", "app/web/a", "web") if resource == "key" else NAMES
        for name in draw.sample(("", "w", *names), draw.randrange(3)):
            policy = draw.choice(("read", "write", "deny"))
            rules.append(f'{resource}{draw.choice(("", "_prefix"))} "{name}" {{ policy = "{policy}" }}')
    return Viewer(compile_rules(parse_rules("\n".join(rules)), draw.choice((DENY, DENY, DENY, WRITE))))


def selector_of(draw: random.Random, changes: list[h.RowChange]) -> h.Selector:
    change = draw.choice(changes)
    first, second = draw.choices(NAMES, k=2)
    id = draw.choice((change.object, f"intention/{first}/{second}", f"service-intentions/{first}"))
    return draw.choice([
        h.Selector(),
        h.Selector((id,), is_exact=draw.random() < 0.3),
        h.Selector(prefix=id[: draw.randint(id.index("/"), len(id))]),
        h.Selector(service=first),
        h.Selector(kinds=(change.kind,)),
    ])  # fmt: skip


def files(directory: Path, pattern: str) -> list[Path]:
    return sorted(directory.glob(pattern))


async def index_all(history: Recorded) -> None:
    await history.recorder.use(Archive.save)
    for _ in range(10):
        await history.recorder.use(Archive.index_names)


@pytest.mark.parametrize("has_indexes", [True, False])
async def test_no_listing_changes(has_indexes: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "SEGMENT_BYTES_MAX", 1)
    monkeypatch.setattr(archive, "INDEXED_AT_ONCE", 100)
    monkeypatch.setattr(excerpts, "WHOLE_BYTES_MAX", 0)
    if not has_indexes:
        monkeypatch.setattr(Archive, "index_names", lambda self: None)
    draw = random.Random(1)
    history = Recorded(tmp_path)
    changes = [change_of(draw) for _ in range(150)]
    records = [
        h.WriteRecord(100 + at, "2099-01-01T00:00:00Z", "", list(part), *((f"op{at // 2}", at % 2 + 1) * (at < 20)))
        for at, part in enumerate(batched(changes, 3, strict=True))
    ]
    await history.recorder.use(lambda stored: stored.append(streams.SERIES, records))
    await index_all(history)
    assert (len(files(tmp_path, "*.names")) >= len(records)) == has_indexes
    questions = [(viewer_of(draw), h.ListHistory(selector=selector_of(draw, changes))) for _ in range(200)]
    found = [await listing.list_history(history.recorder, *question) for question in questions]
    assert sum(any(entry.has_others for entry in item.entries) for item in found) > 20
    monkeypatch.setattr(Archive, "search", lambda self, segment, *shortcuts: self.read(segment))
    for question, entries in zip(questions, found, strict=True):
        assert entries == await listing.list_history(history.recorder, *question), question[1].selector


async def test_only_the_wanted_changes_of_a_large_write_are_decoded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = Recorded(tmp_path)
    history.write(Batch(tuple(BatchChange(KVSet(f"app/{number}/key", b"")) for number in range(500))))
    decoded = []
    original = archive._decode
    monkeypatch.setattr(archive, "_decode", lambda data: decoded.extend(original(data).changes) or original(data))
    (entry,) = (await history.listing("key/app/7/key")).entries
    assert (len(entry.changes), entry.has_others, len(decoded)) == (1, True, 2)


async def with_keys(directory: Path, folders: int) -> Recorded:
    history = Recorded(directory, **SMALL_SEGMENTS)
    for folder in range(folders):
        for number in range(20):
            history.write(KVSet(f"app/service-{folder}/key-{number}", bytes(200)))
    await index_all(history)
    return history


async def test_other_keys_add_no_segments_to_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    owner = Viewer(compile_rules(parse_rules('key_prefix "app/service-1/" { policy = "read" }'), DENY))
    history = await with_keys(tmp_path, 40)
    assert len(files(tmp_path, "*.segment")) > 30
    read = []
    original = SegmentFiles.read
    monkeypatch.setattr(SegmentFiles, "read", lambda self, item: read.append(item) or original(self, item))
    for objects, viewer, count in ((["key/app/service-1/key-1"], EVERYTHING, 1), ([], owner, 20)):
        read.clear()
        assert len(await history.changes(*objects, viewer=viewer)) == count
        assert len(read) <= 4  # two with these keys, and the last of each stream


async def test_a_damaged_or_misplaced_index_hides_nothing(tmp_path: Path) -> None:
    await with_keys(tmp_path, 5)
    first, second, third, *others = files(tmp_path, "*.names")
    assert all(b"service-" not in path.read_bytes() for path in (first, second, third, *others))
    first.write_bytes(third.read_bytes())
    second.write_bytes(b"")
    (tmp_path / "999.names").write_bytes(b"of an evicted segment")
    restarted = Recorded(tmp_path, **SMALL_SEGMENTS)
    for folder in range(5):
        assert len(await restarted.changes(prefix=f"key/app/service-{folder}/")) == 20
    assert not (tmp_path / "999.names").exists()


async def test_an_unreadable_index_fails_no_listing(tmp_path: Path) -> None:
    history = await with_keys(tmp_path, 5)
    first = files(tmp_path, "*.names")[0]
    first.unlink()
    first.symlink_to(first)
    listed = await history.listing(prefix="key/app/")
    assert (len(listed.entries), listed.gaps) == (100, [])


async def test_indexes_give_way_to_records(tmp_path: Path) -> None:
    history = await with_keys(tmp_path, 5)
    used = sum(path.stat().st_size for path in files(tmp_path, "*.segment"))
    trees = [h.WriteRecord(1000, "2099-01-01T00:00:00Z", "", [h.RowChange(h.KEY, "a" * (used - 200), h.DELETED)])]
    await history.recorder.use(lambda stored: stored.append("keys-trees", trees))
    await history.recorder.use(Archive.save)
    smaller = Recorded(tmp_path, bytes_max=2 * used + 100)
    await smaller.recorder.use(Archive.evict)
    assert len(await smaller.changes(prefix="key/app/")) == 100
    assert sum(path.stat().st_size for path in files(tmp_path, "*") if path.suffix != ".json") <= 2 * used + 100

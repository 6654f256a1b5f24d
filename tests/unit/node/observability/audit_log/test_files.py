"""The audit log's files: restarts, rotation, gaps, and what `verify` finds in them."""

import errno
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from node.backend.protocol.audit_log_rpcs import ListAuditLog, ScanAuditLog, VerifyAuditLog
from node.backend.protocol.declarations import decode_rpc
from node.backend.protocol.wire import OperatorRequest, decode, encode
from node.config.file import parse_config
from node.observability.audit_log import chain, writer
from node.observability.audit_log.cluster import ClusterAuditLog
from node.observability.audit_log.service import AuditLog
from raftstate.state.commands import KVSet
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.machine import StateMachine

Edit = Callable[[list[bytes]], list[bytes]]


class Server:
    """A state machine with its audit log."""

    def __init__(self, directory: Path, name: str, settings: str) -> None:
        text = f'[audit_log]\nenabled = true\n{settings}\n[nodes.{name}]\nrole = "server"'
        config = parse_config(text, directory / "cluster.toml")
        node = config.node(name)
        (node.data_dir / "raft").mkdir(parents=True, exist_ok=True)
        self.file = node.data_dir / "audit-log" / "audit.json"
        self.log: AuditLog = AuditLog(config, node, lambda: self.machine.store)
        self.machine: StateMachine = StateMachine(self.log)

    async def write(self, first: int, last: int) -> None:
        apply(self.machine, first, last)
        await self.indexes()

    async def indexes(self, **filters: Any) -> list[int]:
        listing = await self.log.list_records(ListAuditLog(1000, type="write", **filters))
        return [record.index for record in reversed(listing.records)]

    async def scan(self) -> Any:
        return (await self.log.scan(ScanAuditLog())).scan

    def edit(self, change: Edit) -> None:
        self.file.write_bytes(b"".join(change(self.file.read_bytes().splitlines(keepends=True))))


def apply(machine: StateMachine, first: int, last: int) -> None:
    for index in range(first, last + 1):
        machine.apply(index, encode_envelope(Envelope("", "2026-01-01T00:00:00+00:00", KVSet(f"k{index}", b"v"))))


def snapshot_at(index: int) -> list[bytes]:
    apply(machine := StateMachine(), 1, index)
    with closing(machine.snapshot()) as snapshot:
        return list(snapshot)


@asynccontextmanager
async def running(directory: Path, name: str = "s1", settings: str = "") -> AsyncIterator[Server]:
    server = Server(directory, name, settings)
    try:
        yield server
    finally:
        await server.log.stop()


async def problems(first: Server, *others: Server) -> list[str]:
    async def call(name: str, address: str, body: bytes, timeout_s: float) -> bytes:
        request = decode_rpc(ScanAuditLog, decode(body, OperatorRequest).params)
        return encode(await next(other for other in others if other.log.name == name).log.scan(request))

    cluster = ClusterAuditLog(first.log, call, lambda: [(other.log.name, "") for other in others], dict)
    result = await cluster.verify(VerifyAuditLog())
    assert result.verified == (not result.problems)
    return result.problems


async def test_a_replay_repeats_nothing_and_repairs_a_crash(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await server.write(1, 3)
    position = (path := server.file.parent.parent / "raft" / "audit-log-writes").read_bytes()
    async with running(tmp_path) as server:
        await server.write(1, 6)
    path.write_bytes(position)  # the crash came before the next sync, and in the middle of a line
    server.edit(lambda lines: [*lines[:-1], lines[-1][:30]])
    async with running(tmp_path) as server:
        await server.write(1, 8)
        assert await server.indexes() == list(range(1, 9))
        assert await problems(server) == []
    assert server.file.stat().st_mode & 0o777 == 0o600


async def test_a_snapshot_leaves_a_gap_unless_the_log_begins_with_it(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        server.machine.restore(snapshot_at(4))
        await server.write(5, 6)
        assert server.log.status().last_gap is None
        server.machine.restore(snapshot_at(9))
        await server.write(10, 10)
    async with running(tmp_path) as server, running(tmp_path, "s2") as complete:
        server.machine.restore(snapshot_at(10))
        await complete.write(1, 10)
        scan = await server.scan()
        assert (scan.first_index, [(gap.first_index, gap.index) for gap in scan.gaps]) == (5, [(7, 9)])
        assert scan.status.last_gap.reason == writer.SNAPSHOT
        assert await problems(server, complete) == []


async def test_rotation_keeps_the_chain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain, "BLOCK_BYTES", 50)  # shorter than a line
    async with running(tmp_path, settings="rotate_bytes = 1\nfiles_max = 3") as server:
        for index in range(1, 13, 2):
            await server.write(index, index + 1)
        assert await server.indexes() == list(range(5, 13))
        assert await server.indexes(objects=("key/k7", "key/k1")) == [7]
        assert await server.indexes(prefix="key/k1") == [10, 11, 12]
        assert await server.indexes(since=2e9) == await server.indexes(until=1e9) == []
        assert await problems(server) == []
        sorted(server.file.parent.glob("audit-*"))[1].unlink()
        assert "records were removed" in (await problems(server))[0]


EDITS: dict[str, Edit] = {
    "edited": lambda lines: [line.replace(b"key/k2", b"key/xx") for line in lines],
    "last edited": lambda lines: [line.replace(b"key/k5", b"key/xx") for line in lines],
    "removed": lambda lines: lines[:2] + lines[3:],
    "first removed": lambda lines: lines[2:],
    "last removed": lambda lines: lines[:-1],
    "truncated": lambda lines: [*lines[:-1], lines[-1][:40]],
    "emptied": lambda lines: [],
}


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_tampering_is_detected_for_good(tmp_path: Path, edit: Edit, is_stopped: bool) -> None:
    async with running(tmp_path) as server:
        await server.write(1, 5)
        if not is_stopped:
            server.edit(edit)
            assert await problems(server)
            await server.write(6, 6)
    if is_stopped:
        server.edit(edit)
    async with running(tmp_path) as server:
        await server.write(1, 7)
        assert await problems(server)
        assert (await server.indexes())[-2:] == [6, 7]


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (EDITS["edited"], "the write at index 2 on s1 differs from that on s2 and s3"),
        (EDITS["removed"], "the write at index 2 is missing on s1, but is on s2 and s3"),
        (EDITS["last removed"], "the write at index 5 is missing on s1, but is on s2 and s3"),
    ],
)
async def test_the_other_servers_reveal_a_recomputed_chain(tmp_path: Path, edit: Edit, expected: str) -> None:
    async with running(tmp_path) as server:
        await server.write(1, 5)
    head, lines = chain.Position().head, []
    for line in edit(server.file.read_bytes().splitlines()):
        lines.append(line[: -chain.LINK_BYTES] + b',"Previous":"%b"}' % head.encode())
        head = chain.hash_of(lines[-1])
    server.file.write_bytes(b"\n".join([*lines, b""]))
    position = chain.Position(5, head, None, "audit-log/audit.json")
    (server.file.parent.parent / "raft" / "audit-log-writes").write_bytes(msgspec.json.encode(position))
    async with running(tmp_path) as server, running(tmp_path, "s2") as second, running(tmp_path, "s3") as third:
        for each, last in ((server, 6), (second, 7), (third, 5)):
            await each.write(1, last)
        assert await problems(server) == []
        assert await problems(server, second, third) == [expected]


async def test_a_partial_write_and_a_full_queue_become_gaps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write_half(descriptor: int, data: Any) -> int:
        write(descriptor, data[: len(data) // 2])
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    write = os.write
    async with running(tmp_path) as server:
        await server.write(1, 2)
        with monkeypatch.context() as patch:
            patch.setattr(os, "write", write_half)
            await server.write(3, 4)
            await server.write(5, 5)
        assert server.log.status().error == "No space left on device"
        monkeypatch.setattr("node.observability.write_queue.BYTES_MAX", 1)
        await server.write(6, 9)
        await server.write(10, 10)
        assert await server.indexes() == [1, 2, 6, 10]
        scan = await server.scan()
        assert [(gap.first_index, gap.index, gap.omitted) for gap in scan.gaps] == [(3, 5, 3), (7, 9, 3)]
        assert (scan.status.error, scan.problems) == ("", [])


async def test_a_new_raft_log_starts_a_new_chain(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await server.write(1, 5)
    (server.file.parent.parent / "raft" / "audit-log-writes").unlink()
    async with running(tmp_path) as server:
        await server.write(1, 2)
        assert (await server.indexes(), await problems(server)) == ([1, 2], [])
    assert len(list(server.file.parent.glob("audit-*"))) == 1, "the old records are kept"

"""The CLI accepts intact snapshot files and rejects damaged ones, wherever the damage is."""

import gzip
import io
import json
import os
import stat
import sys
from pathlib import Path

import pytest

from cli.main import main
from cli.terminal.input.snapshot_files import write_snapshot
from raftstate.state import commands as c
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.machine import StateMachine
from raftstate.storage.archive import ArchiveWriter
from raftstate.storage.snapshot_format import SnapshotEncoder, SnapshotHeader
from tests.support.api.fake_agent import agent


def _snapshot(chunks: int = 3) -> bytes:
    encoder = SnapshotEncoder(SnapshotHeader(7, 2, {"server-1": {}}, 1_700_000_000.0))
    parts = [encoder.start(), *(encoder.chunk(bytes([n]) * 500) for n in range(chunks)), encoder.finish()]
    return b"".join(parts)


def _archived(saved: bytes) -> bytes:
    writer = ArchiveWriter(io.BytesIO())
    writer.add(saved)
    return b"".join(writer.packed())


@pytest.mark.parametrize("pack", [bytes, gzip.compress, _archived])
def test_a_valid_snapshot_is_described(pack: type[bytes], tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "s"
    file.write_bytes(pack(_snapshot()))
    assert main(["snapshot", "inspect", str(file)]) == 0
    shown = capsys.readouterr().out
    assert "1500" in shown
    assert "server-1" in shown
    assert "2023-11-14T22:13:20+00:00" in shown


def test_the_snapshots_cluster_is_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    machine = StateMachine()
    command = c.SetCAConfig(config={}, trust_domain="one.example")
    assert machine.apply(1, encode_envelope(Envelope("r", "2026-01-01T00:00:00Z", command))).refusal is None
    encoder = SnapshotEncoder(SnapshotHeader(1, 1, {}, 0.0))
    with machine.snapshot() as chunks:
        parts = [encoder.start(), *(encoder.chunk(chunk) for chunk in chunks), encoder.finish()]
    file = tmp_path / "s"
    file.write_bytes(b"".join(parts))
    assert main(["snapshot", "inspect", "-json", str(file)]) == 0
    assert json.loads(capsys.readouterr().out)["TrustDomain"] == "one.example"


def test_inspect_matches_consuls_output_when_invoked_as_consul(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    machine = StateMachine()
    for at, key in enumerate("ab", 1):
        machine.apply(at, encode_envelope(Envelope(key, "2026-01-01T00:00:00Z", c.KVSet(key=key, value=b"1"))))
    encoder = SnapshotEncoder(SnapshotHeader(2, 3, {}, 1.5))
    with machine.snapshot() as chunks:
        parts = [encoder.start(), *(encoder.chunk(chunk) for chunk in chunks), encoder.finish()]
    file = tmp_path / "s"
    file.write_bytes(b"".join(parts))
    monkeypatch.setattr(sys, "argv", ["consul"])
    assert main(["snapshot", "inspect", "-format=json", str(file)]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["Meta"] == {"ID": "3-2-1500", "Size": file.stat().st_size, "Index": 2, "Term": 3, "Version": 1}
    assert {row["Name"]: row["Count"] for row in found["Stats"]}["kv"] == 2
    assert found["TotalSize"] == sum(row["Sum"] for row in found["Stats"])
    assert main(["snapshot", "inspect", str(file)]) == 0
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines[:5] == [["ID", "3-2-1500"], ["Size", str(file.stat().st_size)], ["Index", "2"], ["Term", "3"],
                         ["Version", "1"]]  # fmt: skip
    assert ["Type", "Count", "Size"] in lines


@pytest.mark.slow
@pytest.mark.parametrize("pack", [bytes, gzip.compress, _archived])
def test_any_flipped_or_missing_byte_is_refused(
    pack: type[bytes], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    whole = pack(_snapshot(1))
    file = tmp_path / "s"
    for place in range(0, len(whole), 7):
        damaged = bytearray(whole)
        damaged[place] ^= 0x10
        for content in (bytes(damaged), whole[:place]):
            file.write_bytes(content)
            code = main(["snapshot", "inspect", str(file)])
            error = capsys.readouterr().err
            # Some bits of a gzip file say nothing of its content: a header's time stamp, codes that are not used.
            if code == 0 and pack is not bytes and gzip.decompress(content) == gzip.decompress(whole):
                continue
            assert code == 1, (place, len(content), error)
            assert error.count("\n") == 1
            assert str(file) in error


def test_a_missing_file_is_a_usage_error(tmp_path: Path) -> None:
    assert main(["snapshot", "inspect", str(tmp_path / "none")]) == 2
    assert main(["snapshot", "restore", str(tmp_path / "none")]) == 2


def test_a_saved_file_is_durable_under_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []
    sync, replace = os.fsync, os.replace

    def synced(descriptor: int) -> None:
        steps.append("directory" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file")
        sync(descriptor)

    def renamed(source: Path, target: Path) -> None:
        steps.append("name")
        replace(source, target)

    monkeypatch.setattr(os, "fsync", synced)
    monkeypatch.setattr(os, "replace", renamed)
    write_snapshot(tmp_path / "backup.snap", [_snapshot()])
    assert steps == ["file", "name", "directory"]
    assert [path.name for path in tmp_path.iterdir()] == ["backup.snap"]


@pytest.mark.parametrize("has_data", [True, False])
def test_only_a_cluster_with_data_is_told_to_create_a_recovery_file(
    has_data: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def respond(number: int, path: str) -> tuple[int, bytes]:
        if path.startswith("/v1/snapshot/status"):
            return 200, b'{"RecoveryKey": ""}'
        return (200, b"{}") if has_data else (500, b"No cluster leader: server-1 has no raft data")

    with agent(respond) as fake:
        assert main(["snapshot", "save", "-encrypt", "-wait", "0s", "-http-addr", fake.address, str(tmp_path / "s")])
    error = capsys.readouterr().err
    assert ("keys recovery-file" in error, "has no raft data" in error) == (has_data, not has_data)

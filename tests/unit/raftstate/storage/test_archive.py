"""Snapshot archives use the format that Consul's CLI reads, and can be read back in chunks of any size."""

import gzip
import hashlib
import io
import json
import tarfile
import tracemalloc
from collections.abc import Callable, Iterator

import msgpack
import msgpack.fallback
import pytest

from raftstate.errors import SnapshotDamaged
from raftstate.storage.archive import LICTOR_RECORD, RECORD_BYTES, ArchiveWriter, SnapshotReader
from raftstate.storage.snapshot_format import SnapshotEncoder, SnapshotHeader


def _snapshot() -> bytes:
    encoder = SnapshotEncoder(SnapshotHeader(7, 2, {"server-1": {}}, 1_700_000_000.0))
    chunk = hashlib.sha256(b"state").digest() * (RECORD_BYTES // 20)
    return b"".join([encoder.start(), encoder.chunk(chunk), encoder.finish()])


def _archive(snapshot: bytes) -> bytes:
    writer = ArchiveWriter(io.BytesIO())
    writer.add(snapshot[:1000])
    writer.add(snapshot[1000:])
    return b"".join(writer.packed())


def _records(state: bytes) -> Iterator[tuple[int, bytes]]:
    """Read as Consul's command does: a header, then a byte and a value for each record."""
    values = msgpack.Unpacker(io.BytesIO(state), raw=True)
    assert values.unpack() == {b"LastIndex": 7}
    while type_ := values.read_bytes(1):
        yield type_[0], values.unpack()


def test_an_archive_has_the_files_and_sums_that_consuls_command_checks() -> None:
    snapshot = _snapshot()
    with tarfile.open(fileobj=io.BytesIO(_archive(snapshot)), mode="r:gz") as archive:
        files = {member.name: archive.extractfile(member).read() for member in archive}  # type: ignore[union-attr]
    sums = dict(reversed(line.split("  ")) for line in files.pop("SHA256SUMS").decode().splitlines())
    assert sums == {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
    about = json.loads(files["meta.json"])
    assert (about["Version"], about["Index"], about["Term"], about["Size"]) == (1, 7, 2, len(files["state.bin"]))
    records = list(_records(files["state.bin"]))
    assert {type_ for type_, _ in records} == {LICTOR_RECORD}
    assert b"".join(content for _, content in records) == snapshot


def _read(saved: bytes, step: int = 1 << 24) -> bytes:
    reader = SnapshotReader("here", advice="look")
    found = [piece for start in range(0, len(saved), step) for piece in reader.feed(saved[start : start + step])]
    reader.finish()
    return b"".join(found)


@pytest.mark.parametrize("step", [1, 511, 4096, 1 << 24])
def test_a_snapshot_round_trips(step: int) -> None:
    snapshot = _snapshot()
    for saved in (_archive(snapshot), snapshot):
        assert _read(saved, step) == snapshot


def _packed(**files: bytes) -> bytes:
    target = io.BytesIO()
    with tarfile.open(fileobj=target, mode="w:gz") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name.replace("_", "."))
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return target.getvalue()


@pytest.mark.parametrize(
    ("saved", "text"),
    [
        (_packed(meta_json=b"{}", state_bin=msgpack.packb({"LastIndex": 7}) + b"\x02" + msgpack.packb({"Key": "a"})),
         "a Consul snapshot"),
        (_packed(other=b"1"), "unknown file 'other'"),
        (_packed(meta_json=b"{}", state_bin=msgpack.packb({"LastIndex": 7})), "fails its checksums"),
        (b"junk" * 1000, "neither a snapshot nor an archive"),
        (b"", "the data is truncated"),
    ],
    ids=["Consul's", "unknown file", "without sums", "junk", "empty"],
)  # fmt: skip
def test_a_file_that_is_not_a_lictor_snapshot_is_reported(saved: bytes, text: str) -> None:
    with pytest.raises(SnapshotDamaged, match=text):
        _read(saved)


_HEADER = msgpack.packb({"LastIndex": 7})
_ZEROS = bytes(16 << 20)


@pytest.mark.parametrize(
    "pack",
    [
        lambda: gzip.compress(_ZEROS, 1),
        lambda: gzip.compress(gzip.decompress(_archive(_snapshot())) + _ZEROS, 1),
        lambda: gzip.compress(gzip.decompress(_packed(meta_json=bytes(1 << 19)))[: 512 + (1 << 19)] * 32, 1),
        lambda: _packed(state_bin=b"\xdd\x01\x00\x00\x00" + _ZEROS),
        lambda: _packed(state_bin=_HEADER + b"L\xdd\x01\x00\x00\x00" + _ZEROS),
        lambda: _packed(state_bin=_HEADER + b"L\xc6\x02\x00\x00\x00" + _ZEROS),
    ],
    ids=["zeros", "after the end", "repeated files", "a long header", "a long list", "a long record"],
)
def test_a_small_file_that_unpacks_to_a_large_one_is_refused_early(pack: Callable[[], bytes]) -> None:
    saved = pack()
    tracemalloc.start()
    try:
        with pytest.raises(SnapshotDamaged):
            _read(saved)
        assert tracemalloc.get_traced_memory()[1] < 12 << 20
    finally:
        tracemalloc.stop()


def test_an_archive_is_read_without_msgpacks_extension(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(msgpack, "Unpacker", msgpack.fallback.Unpacker)
    snapshot = _snapshot()
    assert _read(_archive(snapshot)) == snapshot

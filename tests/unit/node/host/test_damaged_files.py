"""A flipped bit in a file that Lictor has saved never crashes its reader, and the message names the file."""

import base64
import json
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from cli.commands.snapshot import retention
from cli.errors import UserFacingError
from cli.local.cluster import ownership
from cli.local.cluster.layout import Layout
from cli.local.cluster.processes import Process
from cli.local.cluster.record import Record, read_record
from cli.local.cluster.slowness import read_slowness
from cli.local.cluster.starts import Start, unfinished_start
from node.agent.proxy_config.cache.files import CacheFiles
from node.agent.retired_proxies import RetiredProxies
from node.agent.servers.clone_guard import SOURCE_FILE, CloneGuard
from node.agent.servers.known_servers import KnownServers
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.protocol.lineage import KnownLineage
from node.config.local_cluster import node_tables
from node.config.state_ownership import certified_name, store_certified_name
from node.errors import NodeError, PkiError
from node.host.host_tokens import DNS, read_token, token_path
from node.host.join_addresses import read_join_addresses, save_join_addresses
from node.security.tls.certificates import create_node_ca, load_ca
from node.security.tls.https import https_settings
from node.server.membership.forced_recovery import RECOVERY_FILE, read_recovery
from node.server.membership.rejoin import JOIN, Marker, RejoinMarker
from node.server.membership.remembered_members import RememberedMembers
from raftstate.raft.membership import CommittedMembers, Member, Members, Recovery
from raftstate.storage.disk import RealDisk

Stored = tuple[Path, Callable[[], object]]
"""A file, and its reader."""
GUARDED = KnownLineage(("first", "second/1"), is_guarded=True)
MEMBERS = Members.of((Member("server-1", "10.0.0.1:8300"),))


def saved(path: Path, value: Any) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(value if isinstance(value, bytes) else msgspec.json.encode(value))
    return path


def flipped(data: bytes, bit: int) -> Iterator[bytes]:
    for position in range(len(data)):
        yield data[:position] + bytes([data[position] ^ 1 << bit]) + data[position + 1 :]


def certified(root: Path) -> Stored:
    store_certified_name(root, "client-1")
    return next((root / "agent").iterdir()), lambda: certified_name(root)


def join_addresses(root: Path) -> Stored:
    save_join_addresses(root, ["10.0.0.1:8300"])
    return next(root.iterdir()), lambda: read_join_addresses(root)


def rejoin(root: Path) -> Stored:
    marker = RejoinMarker(RealDisk(), root)
    marker.write(Marker(JOIN))
    return Path(marker.path), marker.read


FILES: dict[str, Callable[[Path], Stored]] = {
    "agent tokens": lambda d: (saved(d / "a.json", {"dns": "secret:x"}), lambda: AgentTokens(d / "a.json")),
    "certified name": certified,
    "claims": lambda d: (
        saved(Layout(d).claims_file, b'"logs"\n"run"\n'),
        lambda: ownership._claimed_paths(Layout(d)),
    ),
    "cluster ID": lambda d: (saved(d / "cluster-id.json", "id"), lambda: KnownServers({}, d / "s.json")),
    "host token": lambda d: (saved(token_path(d, DNS), b"secret\n"), lambda: read_token(d, DNS)),
    "join addresses": join_addresses,
    "known servers": lambda d: (saved(d / "s.json", {"s": "a:1"}), lambda: KnownServers({}, d / "s.json")),
    "lineage": lambda d: (saved(d / "l.json", GUARDED), lambda: KnownServers({}, None, d / "l.json")),
    "members": lambda d: (
        saved(d / "m.json", CommittedMembers("id", 1, MEMBERS)),
        lambda: RememberedMembers(d / "m.json"),
    ),
    "pid": lambda d: (saved(d / "a.pid", {"pid": 1, "started": 2, "file": "a"}), lambda: Process.read(d / "a.pid")),
    "record": lambda d: (saved(d / "cluster.json", Record("/a.toml")), lambda: read_record(d / "cluster.json")),
    "recovery": lambda d: (
        saved(d / RECOVERY_FILE, Recovery(1, MEMBERS, "id")),
        lambda: read_recovery(RealDisk(), d),
    ),
    "rejoin marker": rejoin,
    "retired proxies": lambda d: (saved(d / "r.json", ["web"]), RetiredProxies(d / "r.json", ())._load),
    "slowness": lambda d: (saved(d / "s.json", {"s1": [0.5, 0.0, 1.0]}), lambda: read_slowness(d / "s.json")),
    "source address": lambda d: (saved(d / SOURCE_FILE, b"10.0.0.1"), lambda: CloneGuard(d, "", 1, print, print)),
    "start": lambda d: (saved(Layout(d).starting("a"), Start()), lambda: unfinished_start(Layout(d), "a", 1)),
}


@pytest.mark.parametrize("kind", FILES)
def test_a_damaged_file_is_named(kind: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path, read = FILES[kind](tmp_path)
    intact = path.read_bytes()
    read()
    assert not caplog.text

    def said_about(data: bytes) -> str:
        path.write_bytes(data)
        try:
            read()
        except (NodeError, UserFacingError) as error:
            return str(error)
        return caplog.text

    for data in flipped(intact, 7):  # never valid UTF-8
        assert f"{path} is damaged" in said_about(data)
    with caplog.at_level(logging.ERROR):
        for data in (*flipped(intact, 0), *flipped(intact, 4), b"", b"null", b"[" * 5000):
            said_about(data)


def test_a_damaged_cache_file_is_named_and_removed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = saved(tmp_path / "views" / "a.cache", msgspec.msgpack.encode(["web"]).replace(b"w", b"\xf7"))
    assert CacheFiles(tmp_path).load("views", list[str]) == []
    assert (str(path) in caplog.text, path.exists()) == (True, False)


@pytest.mark.parametrize("name", ["lineage.json", "cluster-id.json"])
def test_no_flipped_bit_lifts_the_guard_of_a_lineage(name: str, tmp_path: Path) -> None:
    def load() -> KnownServers:
        return KnownServers({}, tmp_path / "servers.json", tmp_path / "lineage.json")

    known = load()
    known.learn({"server-1": "10.0.0.1:8300"}, GUARDED)
    known.save()
    path = tmp_path / name
    for data in [data for bit in (0, 1, 5, 7) for data in flipped(path.read_bytes(), bit)]:
        path.write_bytes(data)
        try:
            outcome = load().lineage.is_guarded
        except NodeError as error:
            outcome = str(path) in str(error)
        assert (outcome, path.read_bytes()) == (True, data)


@pytest.mark.parametrize("fields", [{}, {**msgspec.to_builtins(GUARDED), "later": 1}])
def test_a_lineage_of_another_release_loads(fields: dict[str, Any], tmp_path: Path) -> None:
    path = saved(tmp_path / "lineage.json", {"names": GUARDED.names, "is_guarded": True} | fields)
    assert KnownServers({}, None, path).lineage == GUARDED


def test_a_server_without_data_does_not_forget_that_it_had_peers(tmp_path: Path) -> None:
    path = saved(tmp_path / "members.json", b'{"\xff')
    assert RememberedMembers(path).value is None
    with pytest.raises(NodeError, match="may start an empty cluster"):
        RememberedMembers(path, is_needed=True)


def test_a_damaged_list_of_backups_deletes_none(tmp_path: Path) -> None:
    names = [f"lictor-2026010{day}T000000.000000Z.snap" for day in (1, 2, 3)]
    assert all(map(retention._NAME.fullmatch, names))
    for name in names:
        saved(tmp_path / name, b"a backup of another cluster")
    saved(tmp_path / retention.LIST_FILE, b'[{"name":"\xff')
    with pytest.raises((NodeError, UserFacingError), match="is damaged"):
        retention.prune(tmp_path, retention.Backup(names[-1], "id", 5), 1, lambda: True)
    assert all((tmp_path / name).exists() for name in names)


def test_a_cluster_with_a_damaged_claim_adds_new_ones(tmp_path: Path) -> None:
    path = saved(Layout(tmp_path).claims_file, b'"l\xefgs"\n')
    ownership.claim(Layout(tmp_path), [tmp_path / "run"])
    assert path.read_bytes() == b'"l\xefgs"\n"run"\n'


def test_a_node_leaves_a_damaged_record_in_place(tmp_path: Path) -> None:
    path = saved(tmp_path / "cluster.json", json.dumps({"placement": 1}).encode())
    with pytest.raises(NodeError, match="is damaged"):
        node_tables({}, path, "server-1")
    assert path.exists()


def test_an_agent_starts_without_its_damaged_https_certificate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = str(saved(tmp_path / "https.pem", b"-----BEGIN CERTIFICATE-----\n\xcdII\n-----END CERTIFICATE-----\n"))
    for renews in (True, False):
        node: Any = SimpleNamespace(
            name="client-1",
            https_files=(file, file),
            https_cert_file=file,
            https_tls_min_version="1.2",
            https_client_ca_file="",
            renews_https_certificate=renews,
            requests_api_certificate=not renews,
        )
        caplog.clear()
        https_settings(node)
        assert file in caplog.text


@pytest.mark.parametrize(("name", "offset"), [("ca.pem", 12), ("ca-key.pem", 50)], ids=["version", "private part"])
def test_a_ca_that_only_openssl_can_read_is_named(tmp_path: Path, name: str, offset: int) -> None:
    files = create_node_ca(tmp_path)
    first, *body, last = (tmp_path / name).read_bytes().splitlines(True)
    data = bytearray(base64.b64decode(b"".join(body)))
    data[offset] ^= 16
    (tmp_path / name).write_bytes(first + base64.encodebytes(data) + last)
    with pytest.raises(PkiError, match=f"{name}.* is damaged: copy both again"):
        load_ca(files)

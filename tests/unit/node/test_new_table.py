"""One declaration is enough for a new replicated table to be listed, validated, authorized, exported and shown."""

import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cli.main import main
from node.backend.acl.commands import required_permissions
from node.backend.acl.permissions import Permission
from node.backend.acl.reading import FilteredBackend, Reader
from node.backend.acl.tokens import Principal
from node.backend.protocol.levels import needed_by_encoded
from node.errors import Refused
from raftstate.acl import DENY, WRITE, compile_rules, parse_rules
from raftstate.model.levels import LEVEL, RequiredLevel
from raftstate.state import commands as c
from raftstate.state.families import BadQuery, run_query
from tests.property import test_state_laws as laws
from tests.support.api.local_backend import LocalBackend
from tests.support.state import commands as state_commands
from tests.support.state.log import Log
from tests.support.state.newer import DeletePeer, Peer, SetPeer, new_table


@pytest.fixture(autouse=True)
def made_up_table() -> Iterator[None]:
    with new_table():
        yield


def test_a_new_table_is_listed() -> None:
    log = Log()
    assert "peers" in [table.name for table in log.machine.store.tables()]
    with pytest.raises(BadQuery, match=r"known: .*peers\.list"):
        run_query(log.machine.store, "nope")


def test_a_new_table_is_validated() -> None:
    log = Log()
    assert log.refused(SetPeer(Peer("")))[0] == "invalid"
    assert log.do(SetPeer(Peer("eu", "10.0.0.1"), cas_index=7)) is False
    assert log.do(SetPeer(Peer("eu", "10.0.0.1"), cas_index=0)) is True
    assert needed_by_encoded(msgspec.msgpack.encode(DeletePeer("eu"))) == RequiredLevel(LEVEL, "DeletePeer")


async def test_a_new_table_is_protected_by_acls_and_shown() -> None:
    backend = LocalBackend()
    (await backend.apply(SetPeer(Peer("eu")))).unwrap()
    assert await required_permissions(SetPeer(Peer("eu")), lambda query, params: pytest.fail(query)) == (
        Permission("mesh", WRITE),
    )

    def reader(rules: str) -> FilteredBackend:
        bearer = Principal("a", compile_rules(parse_rules(rules), DENY))

        async def same() -> Principal:
            return bearer

        return FilteredBackend(backend, Reader(bearer, same))

    with pytest.raises(Refused, match="operator:read"):
        await reader('mesh = "write"').query("peers.list")
    found = await reader('operator = "read"').query("peers.list")
    assert [(row["Name"], row["ModifyIndex"]) for row in found.value] == [("eu", found.index)]


async def test_a_new_table_is_exported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    backend = LocalBackend()
    (await backend.apply(SetPeer(Peer("eu", "10.0.0.1")))).unwrap()
    file = tmp_path / "state.snap"
    file.write_bytes(b"".join([piece async for piece in backend.snapshot_save()]))
    monkeypatch.setattr(sys, "argv", ["consul"])
    assert main(["snapshot", "inspect", str(file)]) == 0
    assert "peers" in capsys.readouterr().out
    other = LocalBackend()
    await other.snapshot_restore(backend.snapshot_save())
    assert other.machine.digest() == backend.machine.digest()
    assert [row["Name"] for row in (await other.query("peers.list")).value] == ["eu"]


def test_servers_without_the_table_agree_on_the_state_while_it_is_empty() -> None:
    log = Log()
    log.do(SetPeer(Peer("eu")))
    log.do(DeletePeer("eu"))
    with log.machine.snapshot() as chunks:
        assert not any(b"peers" in chunk and b"eu" in chunk for chunk in chunks)


@pytest.mark.slow
def test_random_commands_write_the_table_and_equal_logs_give_equal_bytes() -> None:
    law = laws.test_equal_logs_give_equal_bytes_with_snapshots_in_between.hypothesis.inner_test
    written: set[type[c.Command]] = set()

    @settings(max_examples=30, deadline=None)
    @given(st.lists(state_commands.every_command(), min_size=20, max_size=60), st.data(), st.booleans())
    def holds(log: list[c.Command], data: st.DataObject, small: bool) -> None:
        written.update(map(type, log))
        law(st.just(log), data, small)

    holds()
    assert {SetPeer, DeletePeer} <= written

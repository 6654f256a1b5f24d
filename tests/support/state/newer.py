"""Synthetic features that the last release does not know."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import ClassVar

import pytest
from msgspec.structs import replace

import node.backend.protocol.levels
from node.backend.acl.queries import QUERIES, QuerySpec
from node.backend.acl.readable import needs
from raftstate.entries.kinds import KINDS
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import NamespacedSchema, Problems
from raftstate.model import levels
from raftstate.model.levels import LEVEL
from raftstate.model.wire import Wire
from raftstate.state import commands as c
from raftstate.state import envelope, families
from raftstate.state.families import find_query
from raftstate.state.names import require_name
from raftstate.state.result import ReadResult
from raftstate.state.step import Step, cas_matches
from raftstate.state.store import Store
from raftstate.state.table import Table

KIND = "made-up-gateway"


class Gateway(NamespacedSchema, frozen=True):
    """``made-up-gateway``"""

    listeners: tuple[dict[str, str], ...] = ()
    port: int = 0
    speed: str = ""

    unsupported_fields = {"Speed": ("it is always the best that the network has", ())}

    def problems(self) -> Problems:
        if not 0 <= self.port < 65536:
            yield "Port", f"{self.port} is no port"


RECORD = Kind(
    KIND,
    Gateway,
    read="service",
    write="mesh",
    level=1,
    destination_fields=("Listeners.Service",),
    editor=EditorHelp(
        label="Made-up gateway",
        description="Lets the world in.",
        fields={"Port": "where it listens"},
        template={"Port": 8443, "Listeners": [{"Service": "$NAME"}]},
    ),
)


@contextmanager
def new_kind(level: int = 1) -> Iterator[None]:
    """Add a kind of config entry that needs a feature level, with a single declaration."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(KINDS, KIND, replace(RECORD, level=level))
        yield


@contextmanager
def new_field(level: int = 1) -> Iterator[None]:
    """Make a key's flags require a feature level."""
    with pytest.MonkeyPatch.context() as patch:
        field_levels: Mapping[str, int] = {"flags": level}
        patch.setattr(c.KVSet, "field_levels", field_levels, raising=False)
        levels._fields.cache_clear()
        yield
    levels._fields.cache_clear()


class Peer(Wire, frozen=True):
    """A cluster elsewhere."""

    name: str
    address: str = ""
    create_index: int = 0
    modify_index: int = 0


class SetPeer(c.Command, frozen=True):
    """Write a peer. Value: whether it was written."""

    since_level: ClassVar[int] = LEVEL
    peer: Peer
    cas_index: int | None = None


class DeletePeer(c.Command, frozen=True):
    """Delete a peer. Value: whether it existed."""

    since_level: ClassVar[int] = LEVEL
    name: str


class Peers(Table[str, Peer]):
    """Peers by name."""

    name, row_type, keyed_by, since_level = "peers", Peer, "name", LEVEL


def _set(step: Step, command: SetPeer) -> bool:
    peers, peer = step.store.of(Peers), command.peer
    require_name(peer.name, "peer")
    if not cas_matches(command.cas_index, peers.rows.get(peer.name)):
        return False
    step.put(peers, peer, ("peers",))
    return True


def _delete(step: Step, command: DeletePeer) -> bool:
    return step.remove(step.store.of(Peers), command.name, ("peers",))


def _all(store: Store) -> ReadResult:
    rows = store.of(Peers).rows
    return store.result([rows[name] for name in sorted(rows)], ("peers",))


PEERS = families.Family(
    tables=(Peers,),
    commands={SetPeer: _set, DeletePeer: _delete},
    queries={"peers.list": _all},
    write="mesh",
)


@contextmanager
def new_table() -> Iterator[None]:
    """Add a table of peers with its commands and queries."""
    made = (
        families.handlers,
        families.queries,
        find_query,
        envelope._decoder,
        node.backend.protocol.levels._commands,
    )

    def forget() -> None:
        for each in made:
            each.cache_clear()

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(families.FAMILIES, "peers", PEERS)
        patch.setitem(QUERIES, "peers.list", QuerySpec(needs("operator")))
        forget()
        yield
    forget()

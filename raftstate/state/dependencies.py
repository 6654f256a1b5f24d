"""Lets any query also watch the tables from which a handler completes its response.

The handler reads those after the query. A node's reads never go back in time, so no row is older than the index.
"""

from collections.abc import Iterable

from raftstate.state.catalog_tables import INSTANCE_LIST
from raftstate.state.changes import WatchKey
from raftstate.state.exports import EXPORT_KEYS, NAMES_KEY
from raftstate.state.linked_trust import LINKED_TRUST
from raftstate.state.result import ReadResult
lazy from raftstate.state.store import Store

DEPENDS_ON = "depends_on"
"""The parameter. Its value is a list of keys of `TABLES`."""
TABLES: dict[str, tuple[WatchKey, ...]] = {
    "instances": ((INSTANCE_LIST,),),
    "nodes": (("nodes",),),
    "health": ((INSTANCE_LIST,), ("nodes",), ("checks",)),
    "intentions": (("intentions",),),
    "entries": (("config-all",),),
    "defaults": (("config-kind", "service-defaults"), ("config-kind", "proxy-defaults")),
    "certificates": (("public-certificates",),),
    "peerings": (("peerings",),),
    "imports": (LINKED_TRUST,),
    "exports": (*EXPORT_KEYS, NAMES_KEY),
}


def depending_on(store: Store, result: ReadResult, tables: Iterable[str]) -> ReadResult:
    """Return a result whose index also advances with these tables."""
    watch = tuple(key for table in dict.fromkeys(tables) for key in TABLES[table])
    return ReadResult(max(result.index, store.index_of(watch)), result.value, (*result.watch, *watch))

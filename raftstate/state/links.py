"""Commands and queries for links to other clusters. Only servers write them."""

from raftstate.model.rows.link import LINKS_MAX, Link, link_problem
from raftstate.state.commands import DeleteLink, SetLink
from raftstate.state.refusal import INVALID, TOO_LARGE, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step, cas_matches
from raftstate.state.store import Store
from raftstate.state.table import Table

LINKS = ("links",)
"""The watch key that every change of a link triggers."""


class Links(Table[str, Link]):
    """Links and their tombstones, by datacenter name in lower case."""

    name, row_type, keyed_by, since_level = "links", Link, "key", 2


def put(step: Step, command: SetLink) -> bool:
    """Write a link, subject to ``cas_index``."""
    table, link = step.store.of(Links), command.link
    if problem := link_problem(link):
        raise Refused(INVALID, problem)
    old = table.rows.get(link.key)
    if not cas_matches(command.cas_index, old):
        return False
    if old is None and len(table.rows) >= LINKS_MAX:
        raise Refused(TOO_LARGE, f"a federation has at most {LINKS_MAX} datacenters, including removed ones")
    step.put(table, link, LINKS)
    return True


def delete(step: Step, command: DeleteLink) -> bool:
    """Delete a link without leaving a tombstone."""
    return step.remove(step.store.of(Links), command.name.lower(), LINKS)


def get(store: Store, name: str) -> ReadResult:
    """The link to a datacenter; None if there is none or it was removed."""
    row = store.of(Links).rows.get(name.lower())
    return store.result(None if row is None or row.removed else row, LINKS)

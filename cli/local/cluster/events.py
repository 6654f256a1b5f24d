"""What has happened in a local cluster between two observations. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from cli.local.cluster.processes import RUNNING


class Observation(NamedTuple):
    """A local cluster at one moment."""

    states: Mapping[str, str]
    """Of each node and workload."""
    leader: str = ""
    term: int = 0
    partitioned: Sequence[str] = ()
    lost_quorum: str = ""


class Event(NamedTuple):
    """``name`` is the node or workload that it concerns, if any."""

    kind: str
    name: str
    text: str


def leads(leader: str, term: int) -> str:
    """Name a leader. ACLs may hide its term."""
    return f"{leader} leads in term {term}" if term else f"{leader} leads"


def events_between(before: Observation, after: Observation) -> Iterator[Event]:
    """Yield the changes, each cause before its effect. The first ones are the faults and the leader."""
    for name, state in after.states.items():
        if state != before.states.get(name, RUNNING):
            yield Event(state, name, f"{name} is {state}")
    if after.partitioned and after.partitioned != before.partitioned:
        yield Event("partitioned", "", f"partitioned from the other nodes: {', '.join(after.partitioned)}")
    elif before.partitioned and not after.partitioned:
        yield Event("healed", "", "the partition has ended")
    if after.lost_quorum and not before.lost_quorum:
        yield Event("quorum-lost", "", f"the quorum is lost: {after.lost_quorum}")
    elif before.lost_quorum and not after.lost_quorum:
        yield Event("quorum-regained", "", "the quorum is regained")
    if after.leader and (after.leader, after.term) != (before.leader, before.term):
        yield Event("leader", after.leader, leads(after.leader, after.term))
    elif not (after.leader or after.lost_quorum) and (before.leader or not before.states):
        yield Event("no-leader", "", "there is no leader")

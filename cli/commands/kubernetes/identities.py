"""Decides which service accounts have another name than their own identity, and whether a change is safe. Pure."""

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import product
from typing import NamedTuple

from cli.errors import CliError
from proxy.authz import Decision, compile_policy
from raftstate.model.rows.intention import WILDCARD, Intention, peer_reference
from raftstate.model.values.clusters import cluster_of
from raftstate.model.values.identity import Identity
from raftstate.model.values.pod_identity import Account

Names = Mapping[Account, str]
_ANY_OTHER = "(any other)"


class Rename(NamedTuple):
    """An account whose next pods get another identity."""

    account: Account
    old: str
    new: str


def decide_names(current: Names, migrated: Collection[str], chosen: Names) -> dict[Account, str]:
    """Return the accounts' next names. Raises CliError if one that is migrated shares its name without a choice."""
    for account, name in current.items():
        others = [other for other in current if current[other] == name and other.namespace != account.namespace]
        remaining = [other for other in others if chosen.get(other, name) == name]
        if remaining and account.namespace in migrated and account not in chosen:
            raise CliError(
                f"{account} and {remaining[0]} both have the identity {name}. Add -pin {account}={name} if the "
                f"first keeps it, or -unpin {account} to give it its own"
            )
    return {**current, **chosen}


def lost_denials(renames: Sequence[Rename], intentions: Sequence[Intention], *, default_allow: bool) -> list[str]:
    """Return a command for each denied call that ``*`` or the default policy would allow after the renames."""
    commands: dict[str, None] = {}
    ports = {"", *(port for row in intentions for port in row.ports or ())}
    for port in sorted(ports):
        policy = compile_policy(intentions, default_allow, port=port)
        for (old_source, source), (old_destination, destination) in _affected_calls(renames, intentions):
            before = policy.decide(old_source, old_destination.service, old_destination.instance)
            after = policy.decide(source, destination.service, destination.instance)
            if _is_loosened(before, after) and not _is_explicit(after, source, destination):
                commands[f"lictor intentions create -deny {_argument(source)} {_argument(destination)}"] = None
    return list(commands)


Side = tuple[Identity, Identity]
"""One end of a call, before and after the renames."""


def _affected_calls(renames: Sequence[Rename], intentions: Sequence[Intention]) -> Iterator[tuple[Side, Side]]:
    """Pods are replaced one by one, so a renamed one also meets those that still have their old names."""
    renamed = [(Identity(item.old), Identity(item.new)) for item in renames]
    sources = {Identity(_ANY_OTHER): None}
    destinations = {Identity(_ANY_OTHER): None}
    for row in intentions:
        sources[_identity(row.source_service, row.source_name, row.source_peer)] = None
        destinations[_identity(row.destination_service, row.destination_name, "")] = None
    yield from product(renamed, renamed)
    yield from product(renamed, ((item, item) for item in destinations))
    yield from product(((item, item) for item in sources), renamed)


def _identity(service: str, name: str, peer: str) -> Identity:
    if service:
        return Identity(service, name)
    return Identity(_ANY_OTHER if name == WILDCARD else name, cluster=cluster_of(peer=peer), peer=peer)


def _is_loosened(before: Decision, after: Decision) -> bool:
    if not before.allowed:
        return after.allowed
    return after.allowed and bool(before.permissions) and after.permissions != before.permissions


def _is_explicit(decision: Decision, source: Identity, destination: Identity) -> bool:
    """Whether an operator has written an intention for exactly this call."""
    row = decision.intention
    if row is None:
        return False
    sides = ((row.source_name, source), (row.destination_name, destination))
    return all(name != WILDCARD or side.service == _ANY_OTHER for name, side in sides)


def _argument(side: Identity) -> str:
    name = WILDCARD if side.service == _ANY_OTHER else side.service
    return shlex.quote(f"{name}:{side.instance}" if side.instance else peer_reference(side.peer, name))

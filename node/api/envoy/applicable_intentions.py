"""The intentions that apply to one instance, with the denials of other spellings merged in. Pure."""

from collections.abc import Iterable

from msgspec.structs import replace

from proxy.authz import compile_policy
from proxy.authz.other_spellings import Side, destination_of, folded_side, source_of
from raftstate.model.rows.intention import ALLOW, DENY, WILDCARD, Intention
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import Spellings, name_key


def intentions_for(service: str, instance: str, rows: Iterable[Intention], default_allow: bool) -> list[Intention]:
    """Return intentions that, matched by their exact sources, decide as the built-in proxy does."""
    destinations = ((name_key(service), instance), (name_key(service), ""), (WILDCARD, ""))
    rows = [row for row in rows if folded_side(destination_of(row)) in destinations]
    sources = set(map(source_of, rows))
    spellings = Spellings(name for name, _ in sources)
    is_exact = all(destination_of(row)[0] in (service, WILDCARD) for row in rows)
    if is_exact and all(len(spellings.of(name)) == 1 for name, _ in sources):
        return rows
    policy = compile_policy(rows, default_allow)
    default = Intention(WILDCARD, WILDCARD, action=ALLOW if default_allow else DENY)
    return [
        _for_pair(policy.decide(Identity(*source), service, instance).intention or default, source, service)
        for source in {(spelling, id) for name, id in sources for spelling in spellings.of(name)}
    ]


def _for_pair(row: Intention, source: Side, destination: str) -> Intention:
    service, instance = source
    row = replace(row, destination_name=destination, destination_service="")
    return replace(row, source_name=instance or service, source_service=service if instance else "")

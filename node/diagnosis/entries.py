"""The states of JWT providers, other configuration entries, and entries that are referenced but missing."""

from __future__ import annotations

from collections.abc import Container, Iterator

from node.diagnosis.evidence import Evidence
from node.diagnosis.objects import SERVICE, Declared, Finding, failing, object_id
from node.diagnosis.references import needs_of, read_command, suggestion
from node.mesh.problems import DEGRADED, named
from raftstate.chain.kinds.jwt_provider import JWT_PROVIDER
from raftstate.chain.references import references_of_entry, references_of_intention
from raftstate.state.intentions import describe


def jwt_providers(evidence: Evidence) -> Iterator[Declared]:
    """Yield each JWT provider, with the state of its keys on the hosts that use it."""
    reported: dict[str, dict[str, str]] = {}
    stale: dict[str, dict[str, str]] = {}
    for proxy in evidence.proxies:
        if proxy.dependencies is not None:
            for name, problem in proxy.dependencies.key_sets.items():
                reported.setdefault(name, {})[proxy.node] = problem
            for name, problem in proxy.dependencies.stale_key_sets.items():
                stale.setdefault(name, {})[proxy.node] = problem
    for name in evidence.names_of([JWT_PROVIDER.name]):
        finding = Finding(text="its keys are loaded" if name in reported else "no running proxy uses it")
        source = "JSONWebKeySet" if evidence.entries[JWT_PROVIDER.name, name].get("JSONWebKeySet") else "Issuer"
        remedy = f"check its {source}: {read_command(JWT_PROVIDER.name, name)}"
        if failed := sorted((node, problem) for node, problem in reported.get(name, {}).items() if problem):
            nodes = named(node for node, _ in failed)
            text = f"jwt-provider {name} has no keys on {nodes}, so its JWTs are rejected: {failed[0][1]}"
            finding = failing("token", text, remedy, node=failed[0][0])
        elif failed := sorted(stale.get(name, {}).items()):
            text = (
                f"jwt-provider {name} cannot refresh its keys on {named(node for node, _ in failed)}, so only JWTs "
                f"signed by a cached key are accepted: {failed[0][1]}"
            )
            finding = Finding(text=text, cause="token", remedy=remedy, level=DEGRADED, node=failed[0][0])
        yield Declared(JWT_PROVIDER.name, name, finding)


def other_entries(evidence: Evidence, examined: Container[str]) -> Iterator[Declared]:
    """Yield the entries that no other module examines. Such an entry works if all its references work."""
    for (kind, name), entry in evidence.entries.items():
        if object_id(kind, name) not in examined:
            own = object_id(SERVICE, name)
            yield Declared(kind, name, needs=tuple(id for id in needs_of(kind, entry) if id != own))


def missing_entries(evidence: Evidence) -> Iterator[Declared]:
    """Yield the entries that an entry or an intention refers to, and that do not exist."""
    users: dict[tuple[str, str], dict[str, None]] = {}
    for (kind, name), entry in sorted(evidence.entries.items()):
        for key in references_of_entry(kind, entry):
            users.setdefault(key, {})[f"{kind} {name!r}"] = None
    for intention in evidence.intentions:
        for key in references_of_intention(intention):
            users.setdefault(key, {})[f"the intention {describe(intention)}"] = None
    for kind, name in sorted(users.keys() - evidence.entries.keys()):
        by = list(users[kind, name])
        text = f"{named(by)} {'refers' if len(by) == 1 else 'refer'} to {kind} {name!r}, which does not exist"
        near = suggestion(name, evidence.names_of([kind]))
        remedy = f"{near}create it with lictor config write, or remove the reference"
        yield Declared(kind, name, failing("missing-entry", text, remedy), details={"Missing": True})

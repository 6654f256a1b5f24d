"""The states of JWT providers, other configuration entries, and entries that are referenced but missing."""

from __future__ import annotations

from collections.abc import Container, Iterator

from node.diagnosis.evidence import Evidence
from node.diagnosis.objects import SERVICE, DeclaredObject, Finding, failing, object_id
from node.diagnosis.problems import DEGRADED
from node.diagnosis.references import needs_of, read_command, suggestion
from raftstate.chain.kinds.jwt_provider import JWT_PROVIDER
from raftstate.chain.references import references_of_entry, references_of_intention
from raftstate.model.wording import join_names
from raftstate.state.intentions import describe


def jwt_providers(evidence: Evidence) -> Iterator[DeclaredObject]:
    """Yield each JWT provider, with the state of its keys on the hosts that use it."""
    load_errors: dict[str, dict[str, str]] = {}
    refresh_errors: dict[str, dict[str, str]] = {}
    for proxy in evidence.proxies:
        if proxy.dependencies is not None:
            for name, problem in proxy.dependencies.key_sets.items():
                load_errors.setdefault(name, {})[proxy.node] = problem
            for name, problem in proxy.dependencies.stale_key_sets.items():
                refresh_errors.setdefault(name, {})[proxy.node] = problem
    for name in evidence.names_of([JWT_PROVIDER.name]):
        finding = Finding(text="its keys are loaded" if name in load_errors else "no running proxy uses it")
        source = "JSONWebKeySet" if evidence.entries[JWT_PROVIDER.name, name].get("JSONWebKeySet") else "Issuer"
        remedy = f"check its {source}: {read_command(JWT_PROVIDER.name, name)}"
        if errors := sorted((node, problem) for node, problem in load_errors.get(name, {}).items() if problem):
            nodes = join_names(node for node, _ in errors)
            text = f"jwt-provider {name} has no keys on {nodes}, so its JWTs are rejected: {errors[0][1]}"
            finding = failing("token", text, remedy, node=errors[0][0])
        elif errors := sorted(refresh_errors.get(name, {}).items()):
            text = (
                f"jwt-provider {name} cannot refresh its keys on {join_names(node for node, _ in errors)}, so only "
                f"JWTs signed by a cached key are accepted: {errors[0][1]}"
            )
            finding = Finding(text=text, cause="token", remedy=remedy, level=DEGRADED, node=errors[0][0])
        yield DeclaredObject(JWT_PROVIDER.name, name, finding)


def other_entries(evidence: Evidence, examined: Container[str]) -> Iterator[DeclaredObject]:
    """Yield the entries that no other module examines. Such an entry works if all its references work."""
    for (kind, name), entry in evidence.entries.items():
        if object_id(kind, name) not in examined:
            own_service = object_id(SERVICE, name)
            yield DeclaredObject(kind, name, needs=tuple(id for id in needs_of(kind, entry) if id != own_service))


def missing_entries(evidence: Evidence) -> Iterator[DeclaredObject]:
    """Yield the entries that an entry or an intention refers to, and that do not exist."""
    references: dict[tuple[str, str], dict[str, None]] = {}
    for (kind, name), entry in sorted(evidence.entries.items()):
        for key in references_of_entry(kind, entry):
            references.setdefault(key, {})[f"{kind} {name!r}"] = None
    for intention in evidence.intentions:
        for key in references_of_intention(intention):
            references.setdefault(key, {})[f"the intention {describe(intention)}"] = None
    for kind, name in sorted(references.keys() - evidence.entries.keys()):
        referrers = list(references[kind, name])
        text = (
            f"{join_names(referrers)} {'refers' if len(referrers) == 1 else 'refer'} to {kind} {name!r}, "
            "which does not exist"
        )
        hint = suggestion(name, evidence.names_of([kind]))
        remedy = f"{hint}create it with lictor config write, or remove the reference"
        yield DeclaredObject(kind, name, failing("missing-entry", text, remedy), details={"Missing": True})

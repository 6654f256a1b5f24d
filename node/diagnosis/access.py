"""Where the calls to a service end up, and whether the intentions allow them."""

from __future__ import annotations

import shlex
from functools import cached_property

from node.diagnosis.evidence import Evidence
from node.diagnosis.objects import Finding, failing
from node.diagnosis.problems import INFO, REFUSED
from node.diagnosis.references import services_of
from node.diagnosis.routing import CHAIN_KINDS
from proxy.authz import compile_policy
from raftstate.chain.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.model.catalog import GATEWAYS
from raftstate.model.identity import Identity
from raftstate.model.intention import AUDIT
from raftstate.state.intentions import describe


class Access:
    """Evaluates routing and intentions for any pair of services, without making a call."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._policy = compile_policy(evidence.intentions, evidence.default_allow)
        self._targets: dict[str, list[str]] = {}

    def chain_targets_by_kind(self, service: str) -> dict[str, list[str]]:
        """Return the other services that a service's router, splitter and resolver send calls to, by entry kind."""
        entries = self._evidence.entries
        services_by_kind = {
            kind: services_of(kind, entries[kind, service]) for kind in CHAIN_KINDS if (kind, service) in entries
        }
        return {
            kind: others
            for kind, names in services_by_kind.items()
            if (others := [name for name in names if name != service])
        }

    def targets(self, service: str) -> list[str]:
        """Return the services that may receive the calls to a service. Services that only redirect are omitted."""
        if service not in self._targets:
            queue, destinations = [service], []
            for name in queue:
                others = {item for names in self.chain_targets_by_kind(name).values() for item in names}
                queue += sorted(others.difference(queue))
                if not others or (name in self._evidence.services and not self._only_redirects(name)):
                    destinations.append(name)
            self._targets[service] = destinations
        return self._targets[service]

    def _only_redirects(self, service: str) -> bool:
        resolver = self._evidence.entries.get((SERVICE_RESOLVER.name, service), {})
        redirect = resolver.get("Redirect") or {}
        return redirect.get("Service", "") not in ("", service) or any(map(redirect.get, ("Datacenter", "Peer")))

    @cached_property
    def sole_targets(self) -> set[str]:
        """The services that are the only destination of some route or upstream."""
        evidence = self._evidence
        callees = {
            upstream.service
            for proxy in evidence.proxies
            if proxy.dependencies
            for upstream in proxy.dependencies.upstreams
        }
        for (kind, _), entry in evidence.entries.items():
            if "Parents" in entry or kind in GATEWAYS:
                callees.update(services_of(kind, entry))
        return {targets[0] for name in callees if len(targets := self.targets(name)) == 1}

    def denial(self, source: str, service: str, what: str) -> Finding | None:
        """Return a finding if intentions deny all calls to ``service``. ``what`` names the route or upstream."""
        targets = self.targets(service)
        if not targets or any(self.allows(source, target) for target in targets):
            return None
        return self.denied(source, targets[-1], f"{what} cannot be used")

    def denied(self, source: str, target: str, effect: str) -> Finding:
        """Describe why calls to a target are denied. Its level is `INFO` if an intention denies exactly them."""
        intention = self._policy.decide(Identity(service=source), target, "").intention
        command = f"lictor intentions create {shlex.quote(source)} {shlex.quote(target)}"
        if intention is None:
            level, reason = REFUSED, "no intention allows them, and the default is to deny"
        else:
            is_exact = (intention.source_name, intention.destination_name) == (source, target)
            level, reason = INFO if is_exact else REFUSED, f"the intention {describe(intention)} denies them"
            command = command.replace("create", "create -replace", 1) if is_exact else command
        text = f"{effect}: calls from {source} to {target} are denied: {reason}"
        return failing("denied", text, f"to allow these calls: {command}", level, service=target, source=source)

    def allows(self, source: str, target: str) -> bool:
        """Whether any instance of ``source`` may call any instance of ``target``.

        True if the target does not exist, because that is reported elsewhere.
        """
        evidence = self._evidence
        callees = evidence.proxies_of(target)
        exists = target in evidence.services or ("service-defaults", target) in evidence.entries
        if not exists or any(item.intentions == AUDIT for item in callees):
            return True
        return any(
            self._policy.decide(Identity(service=source, instance=caller), target, callee).allowed
            for caller in [proxy.instance for proxy in evidence.proxies_of(source)] or [""]
            for callee in [item.instance for item in callees] or [""]
        )

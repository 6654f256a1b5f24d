"""Faults between the services of a local cluster. They are listed in a file, and become ``request-tests`` entries."""

import shlex
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, override

import msgspec

from cli.api.client import Api
from cli.errors import CliError, Rejected, UsageError
from cli.local.cluster.ownership import claim
from cli.local.cluster.settling import settle
from cli.local.cluster.supervisor import Supervisor
from cli.local.cluster.workloads import SERVICE, Workload
from cli.terminal.output import note
from node.host.files import write_private
from node.host.stored_files import json_of, read_stored
from raftstate.model.proxy.request_tests import BLACKHOLE

ANY = "*"
_KIND = "request-tests"
_META = {"written-by": "lictor cluster fault"}
_EXPIRY = "720h"
_API_WAIT_S = 20.0


class CallFault(msgspec.Struct, frozen=True):
    """The fault of the calls from ``source`` to ``destination``. Each is a service, an instance or `ANY`."""

    source: str
    destination: str
    delay_s: float = 0.0
    action: str = ""
    status: int = 0
    percent: float = 100.0
    path: str = ""

    @property
    def is_http(self) -> bool:
        """Whether it affects individual requests, instead of connections."""
        return bool(self.status or self.path or self.percent != 100)

    @override
    def __str__(self) -> str:
        details = (
            self.action,
            f"delay {self.delay_s:g} s" if self.delay_s else "",
            f"status {self.status}" if self.status else "",
            f"{self.percent:g} %" if self.percent != 100 else "",
            self.path,
        )
        return f"{self.source} -> {self.destination}: {', '.join(filter(None, details))}"


def isolation(name: str) -> list[CallFault]:
    """Return the faults that cut a service or an instance off from all others."""
    return [CallFault(ANY, name, action=BLACKHOLE), CallFault(name, ANY, action=BLACKHOLE)]


def entries_of(faults: Sequence[CallFault], instances: Sequence[Workload]) -> dict[str, dict[str, Any]]:
    """Return the entry of each service that has a fault. Pure."""
    entries: dict[str, dict[str, Any]] = {}
    for fault in faults:
        for service in {item.service for item in instances if _selects(fault.destination, item)}:
            entry = entries.setdefault(service, {"Kind": _KIND, "Name": service, "Until": _EXPIRY, "Meta": _META})
            entry.setdefault("Faults" if fault.is_http else "Connections", []).append(_rule(fault, service))
    return entries


def _selects(name: str, workload: Workload) -> bool:
    return name in (ANY, workload.service, workload.name)


def _rule(fault: CallFault, service: str) -> dict[str, Any]:
    rule = {
        "Callers": fault.source != ANY and [fault.source],
        "Instances": fault.destination not in (ANY, service) and [fault.destination],
        "Delay": fault.delay_s and f"{fault.delay_s:f}s",
        "Action": fault.action,
        "Status": fault.status,
        "Percent": fault.is_http and fault.percent,
        "Match": fault.path and {"HTTP": {"PathPrefix": fault.path}},
    }
    return {key: value for key, value in rule.items() if value}


def _registered(api: Api, nodes: Sequence[str]) -> Iterator[Workload]:
    """Yield the instances on these nodes that have a sidecar in the catalog."""
    for node in nodes:
        catalog = api.catalog.node(node).fetch()
        for row in catalog["Services"].values() if catalog else ():
            if row.get("Kind") == "connect-proxy":
                proxy = row["Proxy"]
                service = proxy["DestinationServiceName"]
                arguments = ("-transparent",) if proxy.get("Mode") == "transparent" else ()
                upstreams = ANY if proxy.get("Upstreams") else ""
                name = proxy.get("DestinationServiceID") or service
                yield Workload(name, SERVICE, service, node, arguments, upstreams=upstreams)


class CallFaults:
    """One cluster's faults. A change returns once the sidecars apply it, or raises UserFacingError."""

    def __init__(self, cluster: Supervisor) -> None:
        self._cluster = cluster
        self._file = cluster.layout.faults

    @cached_property
    def _api(self) -> Api:
        nodes = self._cluster.connected_nodes()
        if not nodes:
            raise CliError(
                "faults between services can only change while the servers have a quorum: restore it first"
            )
        return self._cluster.api(nodes[0], _API_WAIT_S)

    @cached_property
    def _undeclared(self) -> list[Workload]:
        """The instances whose sidecars the user has started."""
        declared = {item.name for item in self._cluster.layout.workloads}
        return [item for item in _registered(self._api, self._cluster.names) if item.name not in declared]

    @property
    def _workloads(self) -> list[Workload]:
        return [*self._cluster.layout.workloads, *self._undeclared]

    @property
    def _instances(self) -> list[Workload]:
        return [item for item in self._workloads if item.role == SERVICE]

    def current(self) -> list[CallFault]:
        """Return the faults that are in effect."""
        advice = f"Delete it. Its faults stay until the next lictor cluster fault, or until you delete their {_KIND}"
        return read_stored(self._file, json_of(list[CallFault]), advice) or []

    def inject(self, *faults: CallFault) -> None:
        """Add faults. Each replaces an earlier one with the same source and destination."""
        connected = self._cluster.connected_nodes()
        for fault in faults:
            self._validate(fault)
            callers = [item for item in self._workloads if _selects(fault.source, item)]
            if ANY not in (fault.source, fault.destination) and not any(item.makes_calls for item in callers):
                raise UsageError(
                    f"{fault.source} has no upstreams, so no call would be affected. Name the caller first"
                )
            if fault.is_http and fault.destination != ANY:
                self._require_protocol(fault.destination)
            for item in self._instances:
                if item.node not in connected and _selects(fault.destination, item):
                    raise CliError(f"{item.name} cannot get the fault while its agent {item.node} is down or cut off")
        by_pair = {(fault.source, fault.destination): fault for fault in (*self.current(), *faults)}
        self._replace(list(by_pair.values()))

    def clear(self, source: str, destination: str) -> None:
        """Remove the fault with this source and destination, if there is one."""
        others = [item for item in self.current() if (item.source, item.destination) != (source, destination)]
        if others == self.current():
            self._validate(CallFault(source, destination))
        self._replace(others)

    def clear_all(self) -> list[CallFault]:
        """Remove every fault, and return them."""
        if faults := self.current():
            self._replace([])
        return faults

    def _validate(self, fault: CallFault) -> None:
        for name, workloads in ((fault.source, self._workloads), (fault.destination, self._instances)):
            services = sorted({item.service for item in workloads})
            if not any(_selects(name, item) for item in workloads):
                known = ", ".join(services) or "no sidecars. Start them with lictor connect"
                raise UsageError(f"{name!r} is not a service or an instance of this cluster, which has {known}")
            if fault.is_http and name not in (ANY, *services):
                raise UsageError(f"{name} is an instance, but a status, a percentage or a path needs services")

    def _require_protocol(self, service: str) -> None:
        """Say how to declare HTTP, if no entry can have done so. The servers reject the other cases."""
        config = self._api.config
        if config.entry("service-defaults", service).find() or config.entry("proxy-defaults", "global").find():
            return
        entry = msgspec.json.encode({"Kind": "service-defaults", "Name": service, "Protocol": "http"}).decode()
        raise CliError(
            f"the protocol of {service!r} is 'tcp', and a status, a percentage or a path applies only to HTTP "
            f"requests. If it serves HTTP, declare that:\n  echo {shlex.quote(entry)} | lictor config write -"
        )

    def _replace(self, faults: list[CallFault]) -> None:
        previous = self.current()
        try:
            self._write_entries(faults)
        except Rejected:
            self._write_entries(previous)
            raise
        claim(self._cluster.layout, [self._file])
        write_private(self._file, msgspec.json.encode(faults))
        changed = {fault.destination for fault in set(previous) ^ set(faults)}
        affected = [item for item in self._undeclared if any(_selects(name, item) for name in changed)]
        settle(self._cluster, health=False, undeclared=list(self._confirming(affected)))

    def _confirming(self, instances: Sequence[Workload]) -> Iterator[Workload]:
        """Yield the instances whose sidecars report what they apply, and warn of the others."""
        connected = self._cluster.connected_nodes()
        for item in instances:
            agent = self._cluster.api(item.node, _API_WAIT_S).agent
            if item.node in connected and agent.applied_config(item.name).find():
                yield item
            else:
                note(f"Warning: the sidecar of {item.name} has not confirmed the change. See: lictor sidecars")

    def _write_entries(self, faults: Sequence[CallFault]) -> None:
        api = self._api
        entries = entries_of(faults, self._instances)
        stored = {entry["Name"]: entry for entry in api.config.entries(_KIND).fetch()}
        ours = {name for name, entry in stored.items() if entry.get("Meta") == _META}
        if foreign := entries.keys() & (stored.keys() - ours):
            name = min(foreign)
            raise CliError(
                f"{name} has its own {_KIND} entry. Delete it: lictor config delete -kind {_KIND} -name {name}"
            )
        for entry in entries.values():
            api.config.put(entry)
        for name in ours - entries.keys():
            api.config.delete(_KIND, name)

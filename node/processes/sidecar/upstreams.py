"""Parses ``-upstreams``, a comma-separated list of ``NAME[=SERVICE][:PORT]``: the services that an app calls.

A service in another cluster is written ``SERVICE@DATACENTER`` or ``SERVICE@PEER.peer``. PORT is a number, or the
name of one of the service's ports.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, override

from raftstate.model.rows.ports import port_name_problem
from raftstate.model.values.address import LOOPBACK, host_port, partition_address
from raftstate.model.values.clusters import (
    cluster_name_problem,
    federated_datacenter,
    peer_of,
    qualified_name,
    split_qualified_name,
)
from raftstate.user_errors import UsageError

_SPEC = re.compile(r"(?P<name>[^=:,\s]+)(?:=(?P<service>[^=:,\s]+))?(?::(?P<port>[^=:,\s]+))?")
_NAME = re.compile(r"[^\W_]([\w.-]*[^\W_])?")
_SHELL_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


@dataclass(frozen=True)
class UpstreamSpec:
    """One upstream as given by the user.

    If ``service`` is empty, the agent looks for a service called ``name``, and then for one registered on ``port``.
    """

    name: str
    service: str = ""
    port: int = 0
    bind_port: int = 0
    """Port of the local listener; 0 for the first free one."""
    config: dict[str, Any] = field(default_factory=dict, hash=False)
    """Settings for calls to this upstream; see :mod:`proxy.clusters.settings`."""
    bind_address: str = LOOPBACK
    """Address of the local listener."""
    cluster: str = ""
    """The datacenter or peer of ``service`` (`raftstate.model.values.clusters`); empty for the local cluster."""
    port_name: str = ""
    """The named port of ``service`` to call, instead of the default one."""

    @property
    def variable(self) -> str:
        """Return the prefix of its environment variables: ``backend-v2`` -> ``BACKEND_V2``."""
        return re.sub(r"\W", "_", self.name.upper())

    def registration(self, port: int) -> dict[str, Any]:
        """Return this upstream in registration format. ``port`` is its listener's port."""
        return {
            "DestinationName": self.service or ("" if self.port else self.name),
            "DestinationPort": self.port_name or self.port,
            "UpstreamName": self.name,
            "LocalBindAddress": self.bind_address,
            "LocalBindPort": port,
            **({"DestinationPeer": peer} if (peer := peer_of(self.cluster)) else {}),
            **({"Datacenter": datacenter} if (datacenter := federated_datacenter(self.cluster)) else {}),
            **({"Config": self.config} if self.config else {}),
        }

    @override
    def __str__(self) -> str:
        text = self.name
        if self.service:
            text += f"={qualified_name(self.service, self.cluster)}"
        if port := self.port_name or self.port:
            text += f":{port}"
        return text


def parse_upstreams(text: str) -> tuple[UpstreamSpec, ...]:
    """Parse the flag's value. Raises :class:`UsageError` naming the part that is wrong."""
    return tuple(parse_upstream(part.strip()) for part in text.split(",") if part.strip())


def parse_upstream(text: str) -> UpstreamSpec:
    """Parse one ``NAME[=SERVICE][:PORT]``."""
    match = _SPEC.fullmatch(text)
    if not match:
        raise UsageError(f"upstream {text!r}: expected NAME, NAME:PORT, NAME=SERVICE or NAME=SERVICE:PORT")
    service, cluster = split_qualified_name(match["service"] or match["name"])
    name = match["name"] if match["service"] else service
    if problem := cluster_name_problem(peer_of(cluster) or cluster):
        raise UsageError(f"upstream {text!r}: the datacenter or peer {problem}")
    for part in (name, service):
        if not _NAME.fullmatch(part):
            raise UsageError(
                f"upstream {text!r}: {part!r} is not a valid name (use letters and digits, with - _ . between them)"
            )
    port = match["port"]
    if port is not None and not port_name_problem(port):
        return UpstreamSpec(name if match["service"] else f"{name}-{port}", service, cluster=cluster, port_name=port)
    if port is not None and not (port.isascii() and port.isdigit() and 0 < int(port) <= 65535):
        raise UsageError(f"upstream {text!r}: {port!r} is not a port from 1 to 65535, or a port's name")
    return UpstreamSpec(name, service if match["service"] or cluster else "", int(port or 0), cluster=cluster)


def merge(*groups: tuple[UpstreamSpec, ...]) -> tuple[UpstreamSpec, ...]:
    """Merge upstreams from several sources. Duplicates are combined, and conflicts are an error."""
    merged: dict[str, UpstreamSpec] = {}
    for spec in (item for group in groups for item in group):
        earlier = merged.get(spec.variable)
        if earlier is None:
            merged[spec.variable] = spec
        elif str(earlier) != str(spec):
            raise UsageError(f"upstreams {earlier} and {spec} conflict: both would set {spec.variable}_ADDR")
        elif spec.bind_port or spec.config or spec.bind_address != LOOPBACK:
            merged[spec.variable] = spec
    return tuple(merged.values())


def environment(upstreams: Mapping[str, str]) -> dict[str, str]:
    """Return the app's variables for each upstream's address, such as ``BACKEND_ADDR`` and ``BACKEND_PORT``."""
    variables = {}
    for name, address in upstreams.items():
        stem = UpstreamSpec(name).variable
        variables[f"{stem}_ADDR"] = address
        variables[f"{stem}_PORT"] = partition_address(address, has_port=True)[1]
    return variables


def address_for_app(bind_address: str, port: int) -> str:
    """Return a listener's address for a local app. It is numeric, because MySQL clients treat ``localhost`` as a Unix
    socket.
    """
    return host_port(LOOPBACK if bind_address in ("0.0.0.0", "::", "") else bind_address, port)


def shell_exports(variables: dict[str, str]) -> Sequence[str]:
    """Return ``export`` lines for a shell. Names that are not valid shell variables are commented out."""
    return [_export_line(name, value) for name, value in variables.items()]


def _export_line(name: str, value: str) -> str:
    if _SHELL_VARIABLE.fullmatch(name):
        return f"export {name}={value}"
    return f"# {name}={value}: not a valid shell variable; give the upstream an ASCII name with NAME=SERVICE"

"""Named ports in registrations: the ``-ports`` flag, and the warning about an upstream's unknown port."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from cli.api.client import Api
from cli.errors import UserFacingError
from cli.terminal.flags import Flag, port
from cli.terminal.output import note
from node.api.client.client import ApiClient
from raftstate.model.rows.ports import port_name_problem, ports_from_pairs, ports_problem
lazy from raftstate.entries.port_uses import PortUse

WAIT_S = 3.0
"""How long a warning may wait for a leader."""


def parse_ports(text: str) -> list[dict[str, Any]]:
    """Return ``NAME=PORT,…`` as the ``Ports`` of a registration. Raises ValueError."""
    pairs = [part.strip().partition("=") for part in text.split(",")]
    if not all(equals for _, equals, _ in pairs):
        raise ValueError("a list of NAME=PORT, such as http=8080,grpc=9090")
    ports = ports_from_pairs((name, port(number)) for name, _, number in pairs)
    if problem := ports_problem(ports):
        raise ValueError(f"a list of NAME=PORT ({problem})")
    return list(msgspec.to_builtins(ports))


def ports_flag(prefix: str = "") -> Flag:
    """Return the flag. ``prefix`` starts its help."""
    return Flag("ports", f"{prefix}the app's named ports; the first is the default", "NAME=PORT,…", parse=parse_ports)


def warn_about_upstream_ports(api: ApiClient, registration: Any) -> None:
    """Warn of each local upstream in a registration whose port no instance declares. Failed reads are ignored."""
    for service, name in dict.fromkeys(_named_upstreams(registration)):
        with suppress(UserFacingError):
            quick = Api.like(api, wait_s=min(api.wait_s, WAIT_S))
            rows = [*quick.catalog.service(service).rows(), *quick.catalog.proxies(service).rows()]
            lists = (row["ServiceProxy"].get("LocalServicePorts") or row.get("ServicePorts") for row in rows)
            declared = {item["Name"] for ports in lists for item in ports or ()}
            if rows and name not in declared:
                note(f"Warning: {PortUse('an upstream', service, name).warning(declared)}")


def _named_upstreams(value: Any) -> Iterator[tuple[str, str]]:
    """Yield their services and ports. Keys have any of Consul's spellings, and HCL's blocks are lists."""
    if isinstance(value, dict):
        fields = {key.lower().replace("_", ""): item for key, item in value.items()}
        service = fields.get("destinationname")
        name = fields.get("destinationport")
        is_remote = fields.get("datacenter") or fields.get("destinationpeer")
        if service and isinstance(name, str) and not port_name_problem(name) and not is_remote:
            yield str(service), name
        value = list(value.values())
    for item in value if isinstance(value, list) else ():
        yield from _named_upstreams(item)

"""The ``-ports`` flag, with which a command registers a service's named ports."""

from __future__ import annotations

from typing import Any

import msgspec

from cli.flags import Flag, port
from raftstate.model.ports import ports_from_pairs, ports_problem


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

"""Catches two mistakes with ``mesh.allow`` and ``mesh.deny``: a ``with`` block, and a misspelled name."""

import json
from collections.abc import Collection, Iterable
from http.client import HTTPException
from typing import NoReturn

from pytest_lictor.endpoint import Endpoint
from pytest_lictor.program import MeshError, Program

_WRITES_MAX = 1000
_PROBE_S = 1.0


class NoFault:
    """What ``allow`` and ``deny`` return. It only gives advice to a test that uses it like a `Fault`."""

    def __enter__(self) -> NoReturn:
        __tracebackhide__ = True
        raise MeshError(
            "allow() and deny() write an intention, which stays, so call them without `with`. "
            "To undo mesh.deny(source, destination), call mesh.allow(source, destination). "
            "For a fault that ends with its block, use mesh.reset or mesh.blackhole"
        )

    def __exit__(self, *exception: object) -> None:
        pass


def never_registered(program: Program, servers: Iterable[Endpoint], names: Collection[str]) -> list[str]:
    """Return the names that no service or instance has had, by the cluster's history. Empty if that is unknown."""
    local_names = sorted(name for name in names if "/" not in name)  # the others are a peer's, or Kubernetes accounts
    if not local_names:
        return []
    server = next(filter(_responds, servers), None)
    if server is None:  # a client agent would wait for one
        return []
    flags = ("-json", "-stale", "-wait=0s", "-prefix=service/", f"-limit={_WRITES_MAX}")
    done = program.run("history", *flags, node=str(server), check=False)
    if done.returncode:
        return []
    history = json.loads(done.stdout)
    if history["More"]:
        return []
    registered = set()
    for change in (change for entry in history["Entries"] for change in entry["Changes"]):
        service = change["Object"].removeprefix("service/").lower()
        instance = change["Instance"].lower()
        registered |= {service, instance, f"{service}:{instance}"}
    return [name for name in local_names if name.lower() not in registered]


def _responds(server: Endpoint) -> bool:
    try:
        server.get("/v1/status/leader", timeout=_PROBE_S)
    except OSError, HTTPException:
        return False
    return True

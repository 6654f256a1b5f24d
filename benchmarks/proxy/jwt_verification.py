"""The cost of JWT verification: CPU time of a sidecar that verifies tokens, and of one that does not.

    python -m benchmarks.proxy.jwt_verification [--limit 40] [--tokens 1000] [--callers 1]

Both sidecars get the same requests, from ``--callers`` sidecars each. The requests cycle through ``--tokens`` tokens
(RS256, 900 bytes). One claim is forwarded to the app. Needs nginx.
"""

import argparse
import itertools
import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import msgspec

from benchmarks.proxy import data_plane_lictor as sidecars
from benchmarks.proxy import loads
from benchmarks.proxy.data_plane import HTTP, Target, running
from benchmarks.support import results, traffic, turns
from benchmarks.support.http_clients import Clients
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.intention import Intention, with_jwt
from raftstate.model.rows.jwt import ClaimHeader, JwtForwarding, JwtRequirement, ProviderRef, SidecarJwtProvider
from tests.support.ports import free_ports
from tests.support.promises import wait_until
from tests.support.trust.certs import TestCA
from tests.support.trust.provider import Signer

ISSUER = "https://login.example.com"
REQUEST = "GET /api/{} HTTP/1.1\r\nHost: backend\r\nAuthorization: Bearer {}\r\n\r\n"


class Called(Target):
    """An inbound sidecar, whose CPU time is measured, and several sidecars that call it."""

    def __init__(self, name: str, ports: list[int], protocol: str, processes: list[subprocess.Popen[bytes]]) -> None:
        super().__init__(name, ports[0], processes[:1], protocol, beside=processes[1:])
        self.ports = ports


def called(directory: Path, ca: TestCA, app_port: int, *, signer: Signer, name: str, callers: int) -> Called:
    """Run an inbound sidecar and the given number of callers."""
    public, *ports = free_ports(1 + callers)
    protocol = HTTP
    intention = Intention(source_name="web", destination_name="backend", action="allow")
    provider = SidecarJwtProvider(
        "login",
        issuer=ISSUER,
        audiences=("shop",),
        forwarding=JwtForwarding(claim_headers=(ClaimHeader("X-User", ("sub",)),)),
        key_set=json.dumps({"keys": [signer.jwk()]}),
    )
    if name.startswith("checked"):
        intention = with_jwt(intention, JwtRequirement((ProviderRef("login"),)))
    update = sidecars.first_update(ca, intention, protocol, "backend", public, app_port, ())
    endpoint = Endpoint("n", "127.0.0.1", public, "backend", "backend-1")
    specs = [sidecars.Spec(public, (), msgspec.structs.replace(update, jwt_providers=(provider,)))]
    for port in ports:
        (own,) = free_ports(1)
        to_backend = SidecarUpstream("backend", "backend", "127.0.0.1", port, protocol, endpoints=(endpoint,))
        update = sidecars.first_update(ca, intention, protocol, "web", own, 0, (to_backend,))
        specs.append(sidecars.Spec(own, (("backend", "127.0.0.1", port),), update))
    processes = []
    for number, spec in enumerate(specs):
        path = directory / f"{name}-{number}.json"
        path.write_bytes(msgspec.json.encode(spec))
        command = [sys.executable, "-m", "benchmarks.proxy.data_plane_lictor", str(path)]
        processes.append(subprocess.Popen(command, cwd=sidecars.ROOT))
    return Called(name, ports, protocol, processes)


def side(stack: ExitStack, target: Called, requests: list[bytes]) -> turns.Side:
    """Return the clients of all callers, once those can reach the service."""
    callers = []
    for port in target.ports:
        clients = Clients(("127.0.0.1", port), itertools.cycle(requests), traffic.CONNECTIONS)
        callers.append(stack.enter_context(closing(clients)))
        wait_until(clients.send_and_close, ignoring=(OSError,))
    return turns.Meter(target.pids(), lambda: sum(len(clients.send(loads.TURN_REQUESTS)) for clients in callers))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--tokens", type=int, default=1000)
    parser.add_argument("--callers", type=int, default=1)
    results.add_option(parser)
    options = parser.parse_args()
    signer = Signer()
    names = ["checked", "unchecked"]
    makers = {name: partial(called, signer=signer, name=name, callers=options.callers) for name in names}
    roles = [f"role-{number}" for number in range(20)]
    tokens = [signer.token(iss=ISSUER, aud="shop", sub=f"user-{n}", roles=roles) for n in range(options.tokens)]
    requests = [REQUEST.format(number, token).encode() for number, token in enumerate(tokens)]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        targets = stack.enter_context(running(directory, names, makers=makers))
        sides = {target.name: side(stack, target, requests) for target in targets if isinstance(target, Called)}
        row = turns.compare("requests", sides, [("checked", "unchecked")], options.limit)
    results.save(options.result, {"requests": row})


if __name__ == "__main__":
    main()

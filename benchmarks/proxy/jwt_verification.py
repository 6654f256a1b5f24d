"""The cost of JWT verification: CPU time of a sidecar that verifies tokens, and of one that does not.

    python -m benchmarks.proxy.jwt_verification [--seconds 3] [--rounds 5] [--tokens 1000] [--callers 1] [--http2]

Both sidecars get the same requests, from ``--callers`` sidecars each. The requests cycle through ``--tokens`` tokens
(RS256, 900 bytes); over HTTP/2 they all have the same one. One claim is forwarded to the app. The figures are medians
of interleaved rounds. Needs nginx, and wrk or h2load.
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from functools import partial
from pathlib import Path

import msgspec

from benchmarks.proxy import data_plane_lictor as sidecars
from benchmarks.proxy.data_plane import HTTP, HTTP2, Target, caption, running, wait_for
from benchmarks.support import results
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.intention import Intention, with_jwt
from raftstate.model.rows.jwt import ClaimHeader, JwtForwarding, JwtRequirement, ProviderRef, SidecarJwtProvider
from tests.support.ports import free_ports
from tests.support.trust.certs import TestCA
from tests.support.trust.provider import Signer

ISSUER = "https://login.example.com"
LOAD = """
local requests, next = {}, 0
init = function()
  for token in io.lines("%s") do
    requests[#requests + 1] = wrk.format("GET", "/api/" .. #requests, {Authorization = "Bearer " .. token})
  end
end
request = function() next = next %% #requests + 1 return requests[next] end
"""


class Called(Target):
    """An inbound sidecar, whose CPU time is measured, and several sidecars that call it."""

    def __init__(self, name: str, ports: list[int], protocol: str, processes: list[subprocess.Popen[bytes]]) -> None:
        super().__init__(name, ports[0], processes[:1], protocol, beside=processes[1:])
        self.ports = ports


def called(directory: Path, ca: TestCA, app_port: int, *, signer: Signer, name: str, callers: int) -> Called:
    """Run an inbound sidecar and the given number of callers."""
    public, *ports = free_ports(1 + callers)
    protocol = HTTP2 if name.endswith(HTTP2) else HTTP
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


def load(target: Called, script: Path, token: str, seconds: int) -> tuple[float, float]:
    """Return requests per second, and the CPU time per request in µs."""
    before = target.cpu_s()
    command = ["wrk", "-t1", "-c32", f"-d{seconds}s", "-s", str(script)]
    if target.protocol == HTTP2:
        command = ["h2load", "-t1", "-c4", "-m32", f"-D{seconds}", "-H", f"authorization: Bearer {token}"]
    loads = [
        subprocess.Popen([*command, f"http://127.0.0.1:{port}/"], stdout=subprocess.PIPE, text=True)
        for port in target.ports
    ]
    count = 0
    for output in [one.communicate()[0] for one in loads]:
        done = re.search(r"(\d+) requests in|status codes: (\d+) 2xx, 0 3xx, 0 4xx", output)
        if done is None or "Non-2xx" in output:
            raise SystemExit(f"{target.name}: {output}")
        count += int(done[1] or done[2])
    if not count:
        raise SystemExit(f"{target.name}: no request was answered: the machine is too busy")
    return count / seconds, (target.cpu_s() - before) / count * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--tokens", type=int, default=1000)
    parser.add_argument("--callers", type=int, default=1)
    parser.add_argument("--http2", action="store_true")
    results.add_option(parser)
    options = parser.parse_args()
    options.apart = False
    signer = Signer()
    names = [f"{name}-http2" if options.http2 else name for name in ("unchecked", "checked")]
    makers = {name: partial(called, signer=signer, name=name, callers=options.callers) for name in names}
    found = defaultdict(list)
    with tempfile.TemporaryDirectory() as name, running(Path(name), names, makers=makers) as targets:
        tokens, script = Path(name) / "tokens", Path(name) / "load.lua"
        roles = [f"role-{number}" for number in range(20)]
        made = [signer.token(iss=ISSUER, aud="shop", sub=f"user-{n}", roles=roles) for n in range(options.tokens)]
        tokens.write_text("\n".join(made))
        script.write_text(LOAD % tokens)
        sides = [target for target in targets if isinstance(target, Called)]
        for target in sides:
            for port in target.ports:
                wait_for(port)
            load(target, script, made[0], 1)
        for _ in range(options.rounds):
            for target in sides:
                found[target.name].append(load(target, script, made[0], options.seconds))
    costs = []
    for name, rounds in found.items():
        rate, cost_us = (statistics.median(each) for each in zip(*rounds, strict=True))
        costs.append(cost_us)
        print(f"{name:15}  {rate:8,.0f} requests/s  {cost_us:6.1f} µs of CPU each")
    print(f"a checked request takes {costs[1] / costs[0]:.2f} times the CPU")
    print(caption(options))
    results.save(options.result, results.of_lictor({"added CPU %": 100 * (costs[1] / costs[0] - 1)}))


if __name__ == "__main__":
    main()

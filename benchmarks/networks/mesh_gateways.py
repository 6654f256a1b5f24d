"""Compare calls through two mesh gateways with the same path through Envoys.

    python -m benchmarks.networks.mesh_gateways [--limit 40] [--only envoy-http,lictor-http,envoy,lictor]

The path is that of the mode ``local``: sidecar, local gateway, remote gateway, sidecar, nginx. The sidecars use mTLS
end to end and check an intention, with ``-http`` for each request. The gateways route by SNI. CPU time is that of all
four proxies. Needs what :mod:`benchmarks.proxy.data_plane` needs.
"""

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from benchmarks.proxy import data_plane_envoy as envoys
from benchmarks.proxy import data_plane_lictor as sidecars
from benchmarks.proxy import loads
from benchmarks.proxy.data_plane import HTTP, TCP, Target, free_port, peers, running, wait_for_response
from benchmarks.support import results, turns
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpdate, SidecarUpstream
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.rows.mesh_gateway import (
    LOCAL,
    GatewayCluster,
    GatewayPath,
    MeshGateway,
    Route,
    cluster_label,
    instance_route,
)
from raftstate.model.values.address import LOOPBACK
from tests.support.trust.certs import TestCA

SERVER_NAME = "backend.remote.internal"


def lictor_specs(
    ca: TestCA, app_port: int, protocol: str, method: str = "GET", far_host: str = LOOPBACK
) -> dict[str, sidecars.Spec]:
    """Return the configuration of sidecars and gateways in two clusters with different CAs."""
    near, far, public, upstream = (free_port() for _ in range(4))
    remote_ca = TestCA(trust_domain="remote.consul")
    label = cluster_label(remote_ca.trust_domain, "dc1")
    intention = Intention(source_name="web", destination_name="backend", action="allow", source_peer="near")
    if protocol == HTTP:
        allowed = Permission("allow", HTTPMatch(path_prefix="/", methods=(method,)))
        intention = replace(intention, action="", permissions=(allowed,))
    trusts = {
        id(ca): LinkedTrust("peer:far", remote_ca.trust_domain, "dc1", (remote_ca.root_pem,)),
        id(remote_ca): LinkedTrust("peer:near", ca.trust_domain, "dc1", (ca.root_pem,)),
    }

    def update(issuer: TestCA, service: str, port: int = 0, local: int = 0, **sections: object) -> SidecarUpdate:
        first = sidecars.first_update(issuer, intention, protocol, service, port, local, ())
        return replace(first, linked_trust=(trusts[id(issuer)],), **sections)

    spec = SidecarUpstream(
        "backend", "backend", LOOPBACK, upstream, protocol,
        endpoints=(Endpoint("n", "192.0.2.1", 1, "backend", "backend-1", cluster="peer:far"),),
        gateway_paths={"peer:far": GatewayPath(LOCAL, label, ((LOOPBACK, near),))},
    )  # fmt: skip
    remote = _peer("far", remote_ca, far, far_host)
    routes = {instance_route("n", "backend", "backend-1"): Route("backend", ((LOOPBACK, public),))}
    return {
        "near": sidecars.Spec(
            free_port(), (), update(ca, "gateway", gateway_routes={}, gateway_clusters=(remote,)), gateway_port=near
        ),
        "far": sidecars.Spec(
            free_port(),
            (),
            update(remote_ca, "gateway", gateway_routes=routes, gateway_clusters=(_peer("near", ca, near),)),
            gateway_port=far,
        ),
        "backend": sidecars.Spec(public, (), update(remote_ca, "backend", public, app_port)),
        "web": sidecars.Spec(free_port(), (("backend", LOOPBACK, upstream),), update(ca, "web", upstreams=(spec,))),
    }


def lictor(directory: Path, ca: TestCA, app_port: int, *, protocol: str) -> Target:
    """Start two sidecars and two gateways."""
    specs = lictor_specs(ca, app_port, protocol)
    ((_, _, upstream),) = specs["web"].upstreams
    processes = []
    for name, item in specs.items():
        path = directory / f"mesh-{protocol}-{name}.json"
        path.write_bytes(msgspec.json.encode(item))
        command = [sys.executable, "-m", "benchmarks.proxy.data_plane_lictor", str(path)]
        processes.append(subprocess.Popen(command, cwd=sidecars.ROOT))
    return Target(_name("lictor", protocol), upstream, processes, protocol)


def _peer(name: str, ca: TestCA, port: int, host: str = LOOPBACK) -> GatewayCluster:
    """Return a peer with one gateway, which is registered under the identity in its certificate."""
    gateway = MeshGateway("n", "gateway", "gateway-1", ("", 0), (host, port))
    return GatewayCluster(f"peer:{name}", cluster_label(ca.trust_domain, "dc1"), gateways=(gateway,))


def envoy_configs(ca: TestCA, app_port: int, protocol: str, method: str = "GET") -> tuple[dict[str, Any], int]:
    """Return configurations like those of Consul's sidecars and mesh gateways, and the upstream's port."""
    near, far, public, upstream = (free_port() for _ in range(4))
    caller = envoys.outbound(ca, upstream, near, protocol)
    caller["static_resources"]["clusters"][0]["transport_socket"]["typed_config"]["sni"] = SERVER_NAME
    configs = {
        "near": envoys.mesh_gateway(near, far, SERVER_NAME),
        "far": envoys.mesh_gateway(far, public, SERVER_NAME),
        "backend": envoys.inbound(ca, public, app_port, protocol, method),
        "web": caller,
    }
    return configs, upstream


def envoy(directory: Path, ca: TestCA, app_port: int, *, protocol: str) -> Target:
    """Start four Envoys."""
    configs, upstream = envoy_configs(ca, app_port, protocol)
    processes = [envoys.start(directory, f"mesh-envoy-{protocol}-{name}", item) for name, item in configs.items()]
    return Target(_name("envoy", protocol), upstream, processes, protocol)


def _name(product: str, protocol: str) -> str:
    return product if protocol == TCP else f"{product}-{protocol}"


MAKERS: dict[str, Callable[..., Target]] = {
    "envoy-http": partial(envoy, protocol=HTTP),
    "lictor-http": partial(lictor, protocol=HTTP),
    "envoy": partial(envoy, protocol=TCP),
    "lictor": partial(lictor, protocol=TCP),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--only", default=",".join(MAKERS))
    results.add_option(parser)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as name,
        running(Path(name), options.only.split(","), makers=MAKERS) as targets,
    ):
        for target in targets:
            wait_for_response(f"http://{LOOPBACK}:{target.port}/")
        figures = loads.compare(targets, loads.CALLS, loads.BESIDE_ENVOY, options.limit)
    results.save(options.result, figures, **peers(options.only.split(",")))


if __name__ == "__main__":
    main()

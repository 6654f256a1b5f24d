"""The sidecar of an injected pod. Login, registration, the proxy and the probes share one process."""

import asyncio
import logging
import math
import os
import signal
import socket
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import msgspec

from node.api.client.client import ApiClient
from node.processes.kubernetes.enrollment import enroll, instance_id, is_unenrolled
from node.processes.kubernetes.pod_settings import (
    DNS_PORT,
    INBOUND_PORT,
    LIVE_PATH,
    READY_PATH,
    SIDECAR_UID,
    AppProbe,
    PodSettings,
    pod_variable,
)
from node.processes.kubernetes.probes import Check, probe_app, probe_server
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.process import prepare_logging
from node.processes.sidecar.public_address import PublicAddress
from node.processes.sidecar.run import Runner
from node.processes.sidecar.upstreams import UpstreamSpec
from proxy.clusters.loopback_fallback import LoopbackFallback
from proxy.logs.backlog import LogBacklog
from proxy.net.descriptors import raise_limit
from proxy.net.event_loop import SidecarLoop
from proxy.redirect.holding import RELEASED_MARK
from proxy.roles.options import SidecarOptions
from proxy.runtime.proxy import Proxy
from proxy.transparent import inspection
from raftstate.model.proxy.transparent import DNS_PORT_KEY, TRANSPARENT
from raftstate.model.values.address import LOOPBACK
from raftstate.model.values.clusters import peer_of
from raftstate.model.values.pod_identity import is_pod_identity
from raftstate.user_errors import UserFacingError

log = logging.getLogger("lictor.kubernetes")

AGENT_TIMEOUT_S = 1.0


def definition_of(settings: PodSettings, identities: Sequence[str]) -> dict[str, object]:
    """Return the service definition of a pod. The annotation can only choose among the identities of its login.

    A pinned account shares its name with other instances, so it registers only the ports that it is annotated with.
    """
    name = settings.service if settings.service in identities or not identities else identities[0]
    ports = settings.ports
    if is_pod_identity(name) and not ports:
        ports = settings.declared_ports
    return {
        "Name": name,
        "Port": settings.port,
        "Ports": msgspec.to_builtins(ports),
        "Tags": settings.tags,
        "Meta": settings.meta,
        "Weights": {"Passing": settings.weight, "Warning": 1},
    }


def run_pod_sidecar(settings: PodSettings, serving: SidecarOptions) -> int:
    """Run the sidecar until it is stopped, and return its exit code. Raises UserFacingError."""
    api, service = enroll(settings.cluster, partial(definition_of, settings))
    address = pod_variable("POD_IP")
    if settings.metrics_port:
        serving = replace(serving, metrics_address=(address, settings.metrics_port))
    upstreams = (
        UpstreamSpec(
            "-".join(filter(None, (item.service, peer_of(item.cluster) or item.cluster, str(item.port)))),
            item.service,
            bind_port=item.port,
            cluster=item.cluster,
        )
        for item in settings.upstreams
    )
    plan = SidecarPlan(
        service,
        instance_id(),
        settings.port,
        app_address=address if is_pod_identity(service) else LOOPBACK,
        public=PublicAddress(address, INBOUND_PORT, address),
        upstreams=tuple(upstreams),
        serving=serving,
        config={DNS_PORT_KEY: DNS_PORT},
        preserved_fields={"Proxy": {"Mode": TRANSPARENT}},
        wait_s=math.inf,
    )
    backlog = prepare_logging(verbose=False)
    raise_limit()
    packet_sockets = _open_packet_sockets()
    # This drops all capabilities. It follows the login: if all containers run as root, only root can read the JWT.
    os.setuid(SIDECAR_UID)
    with asyncio.Runner(loop_factory=SidecarLoop) as runner:
        return runner.run(_serve(settings, plan, api, backlog, packet_sockets))


def _open_packet_sockets() -> list[socket.socket]:
    try:
        return inspection.packet_sockets(RELEASED_MARK)
    except OSError as error:
        log.warning("cannot open the packet log (%s), so connect() succeeds even if the destination is down", error)
        return []


async def _serve(
    settings: PodSettings,
    plan: SidecarPlan,
    api: ApiClient,
    backlog: LogBacklog,
    packet_sockets: Sequence[socket.socket],
) -> int:
    runner = Runner(plan, api, backlog=backlog)
    assert isinstance(runner.sidecar, Proxy), "a pod's sidecar has one worker"
    runner.sidecar.hold_handshakes(packet_sockets)
    fallback = LoopbackFallback()
    if settings.expects_sidecar and is_pod_identity(plan.service):
        runner.sidecar.config.loopback_ports = frozenset((settings.port, *(item.port for item in settings.ports)))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, runner.stop)  # the app has exited by then

    async def starting() -> str:
        is_ready = runner.configured.is_set() and runner.sidecar.config.destinations.config.outbound_port
        return "" if is_ready else "the sidecar is waiting for its configuration"

    async def run_probe(probe: AppProbe) -> str:
        me = runner.sidecar.config.self
        address = me.local_address if me else plan.app_address
        if settings.expects_sidecar:
            address = fallback.host(address, probe.port)
        return await probe_app(probe, plan.public.host, address)

    checks: dict[str, Check] = {path: partial(run_probe, probe) for path, probe in settings.probes.items()}
    checks |= {READY_PATH: starting, LIVE_PATH: partial(asyncio.to_thread, _lost_enrollment, api)}
    async with probe_server(checks):
        return await runner.run()


def _lost_enrollment(api: ApiClient) -> str:
    """Return why only a restart can repair the sidecar, as after a restore. An agent that is down is no reason."""
    try:
        api.copy_with(wait_s=AGENT_TIMEOUT_S).agent.service(instance_id()).send()
    except UserFacingError as error:
        if is_unenrolled(error):
            return "the pod's registration or its ACL token no longer exists"
    return ""

"""What the injector passes to the containers that it adds, and the ports and paths that they use.

Containers of one release may get the settings of another, so fields are only added, with defaults.
"""

import os

from msgspec import Struct

from node.processes.kubernetes.errors import IntegrationError
from raftstate.model.proxy.transparent import DEFAULT_OUTBOUND_PORT
from raftstate.model.rows.ports import ServicePort

VARIABLE = "LICTOR_POD_SETTINGS"
INIT_CONTAINER = "lictor-init"
SIDECAR_UID = 5995
"""The sidecar's user and group, as in Consul. The agent's socket belongs to this group."""
INBOUND_PORT = 20000
DNS_PORT = 15053
PROBE_PORT = 20600
RESERVED_PORTS = (INBOUND_PORT, DEFAULT_OUTBOUND_PORT, DNS_PORT, PROBE_PORT)
METRICS_PORT = 20200
METRICS_PORT_NAME = "lictor-metrics"
READY_PATH = "/ready"
LIVE_PATH = "/live"
AUDIENCE = "lictor"
SOCKET_DIR = "/run/lictor/agent"
JWT_DIR = "/run/lictor/jwt"
STATE_DIR = "/run/lictor/state"
SOCKET = f"{SOCKET_DIR}/http.sock"


def pod_variable(name: str) -> str:
    """Return an environment variable that Kubernetes, the chart or the injector sets. Raises UserFacingError."""
    if not (value := os.environ.get(name)):
        raise IntegrationError(f"{name} is not set: this command runs only in a pod; see docs/tasks/kubernetes.md")
    return value


def instance_id_of(pod: str, uid: str) -> str:
    """Return a pod's instance ID. It has a part of the UID, because a StatefulSet reuses its pods' names."""
    return f"{pod[:63]}-{uid[:8]}"


class AppProbe(Struct, frozen=True, omit_defaults=True):
    """One of the application's probes or life cycle hooks, which the sidecar runs for the kubelet."""

    kind: str
    """``http``, ``https``, ``tcp`` or ``grpc``."""
    port: int
    target: str = ""
    """The path, or the gRPC service."""
    headers: tuple[tuple[str, str], ...] = ()
    timeout_s: int = 1


class Upstream(Struct, frozen=True, omit_defaults=True):
    """A service that the application calls at a port on localhost."""

    service: str
    port: int
    cluster: str = ""


class PodSettings(Struct, frozen=True, omit_defaults=True):
    """The settings of one pod."""

    cluster: str
    service: str
    port: int = 0
    ports: tuple[ServicePort, ...] = ()
    """Empty unless the service has several."""
    tags: tuple[str, ...] = ()
    meta: dict[str, str] = {}
    weight: int = 1
    upstreams: tuple[Upstream, ...] = ()
    probes: dict[str, AppProbe] = {}
    """By their paths on `PROBE_PORT`."""
    exclude_inbound_ports: tuple[tuple[int, int], ...] = ()
    exclude_outbound_ports: tuple[tuple[int, int], ...] = ()
    exclude_outbound_networks: tuple[str, ...] = ()
    exclude_uids: tuple[tuple[int, int], ...] = ()
    expects_sidecar: bool = False
    """Whether the pod itself asks for the sidecar. It may then listen on loopback at ``port`` and ``ports``."""
    metrics_port: int = 0
    """Where the sidecar serves its metrics, without mTLS; 0 if it does not."""
    declared_ports: tuple[ServicePort, ...] = ()
    """``port``, and the other TCP ports that the containers declare."""

"""The fields that a health check has both on an agent and on an external node."""

import msgspec

from raftstate.model.values.clean import Name
from raftstate.model.wire import Wire


class ProbeFields(Wire, frozen=True, kw_only=True):
    """What to probe, and how to judge the results. Scripts are not among them: external nodes never run any."""

    http: Name = ""
    method: str = ""
    header: dict[str, list[str]] = {}
    body: str = ""
    disable_redirects: bool = False
    tcp: Name = ""
    tcp_use_tls: bool = False
    udp: Name = ""
    grpc: Name = ""
    grpc_use_tls: bool = False
    h2ping: Name = ""
    h2ping_use_tls: bool = True
    tls_server_name: str = ""
    tls_skip_verify: bool = False
    success_before_passing: int = 0
    failures_before_warning: int = 0
    failures_before_critical: int = 0
    output_max_size: int = 4096


PROBE_DURATIONS = ("Interval", "Timeout", "DeregisterCriticalServiceAfter")
"""An agent keeps these as seconds, and the catalog as text."""
PROBE_KEYS = (*(field.encode_name for field in msgspec.structs.fields(ProbeFields)), *PROBE_DURATIONS)

"""Permissive mTLS for Envoy: the filter chain for plaintext callers, and their counts from its access log. Pure.

Redirected connections reach the chain on the mesh listener, by their original port. Envoy also listens on the app's
registered port, unless the app uses the same number: Envoy could then take the port before the app starts.
"""

from collections import OrderedDict
from typing import Any

from node.api.envoy import claim_headers, denied_calls, external_authz, forged_headers, http1, listeners, types
from node.api.envoy.settings import configured_timeout
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig, address, extension, is_http
from node.host.ipv6 import HAS_IPV6
from raftstate.model.proxy.permissive import PlaintextCallers, PlaintextReport

LISTENER = f"{types.EXPOSED}plaintext"
"""It has the prefix of exposed paths, so that it is also removed when Envoy rejects a change or is deregistered."""
OTHER_FAMILY_LISTENER = f"{LISTENER}-redirected"
LOG_TAG = "plaintext"
CONNECTIONS_MAX = 10_000
"""Maximum connections remembered, so that each is counted only once."""


def plaintext_listeners(snapshot: Snapshot, *, report: bool) -> dict[str, EnvoyConfig]:
    """Return the listeners that only plaintext callers use. ``report``: log callers to the agent."""
    sidecar = snapshot.self
    found = dict[str, EnvoyConfig]()
    if not sidecar.plaintext_port:
        return found
    chain = _chain(snapshot, report=report)
    if sidecar.plaintext_port != sidecar.local_port:
        host = sidecar.listen_address or sidecar.public_address
        found[LISTENER] = {"address": address(host, sidecar.plaintext_port), "filter_chains": [chain]}
        if host == "::":
            found[LISTENER]["address"]["socket_address"]["ipv4_compat"] = True
    lacks_family = sidecar.other_family_address and not listeners.accepts_both_families(snapshot)
    if snapshot.is_transparent and lacks_family and HAS_IPV6:
        # The rules redirect both IP families to the mesh port, but the mesh listener has only one.
        found[OTHER_FAMILY_LISTENER] = {
            "address": address(sidecar.other_family_address, sidecar.bind_port),
            "listener_filters": [types.ORIGINAL_DST],
            "filter_chains": [
                {**chain, "filter_chain_match": {"destination_port": port}, "name": f"{LOG_TAG}:{port}"}
                for port in _app_ports(snapshot)
            ],
        }
    return {name: {"name": name, "traffic_direction": "INBOUND", **fields} for name, fields in found.items()}


def _app_ports(snapshot: Snapshot) -> list[int]:
    return sorted({snapshot.self.local_port, snapshot.self.plaintext_port} - {0})


def with_redirected_calls(mesh: EnvoyConfig, snapshot: Snapshot, *, report: bool) -> EnvoyConfig:
    """Return the mesh listener of a transparent proxy, which receives the connections to the app's port too.

    Only a filter chain depends on the mode, so that switching it does not drain the mTLS connections.
    """
    port = snapshot.self.local_port
    if not port:
        return mesh
    # The inspector waits for the client's first bytes, which would stall a protocol whose server speaks first.
    at_app_port = {"destination_port_range": {"start": port, "end": port + 1}}
    filters = [types.ORIGINAL_DST, *({**item, "filter_disabled": at_app_port} for item in mesh["listener_filters"])]
    chains = list(mesh["filter_chains"])
    if snapshot.self.plaintext_port:
        chains.append({**_chain(snapshot, report=report), "filter_chain_match": {"destination_port": port}})
    return {**mesh, "listener_filters": filters, "filter_chains": chains}


def _chain(snapshot: Snapshot, *, report: bool) -> EnvoyConfig:
    sidecar = snapshot.self
    claims = claim_headers.protected(snapshot)
    if not (is_http(sidecar.protocol) or claims):
        proxy = listeners.tcp_proxy(types.LOCAL_APP, LOG_TAG)
        if report:
            options = {
                "access_log_flush_interval": denied_calls.TCP_LOG_INTERVAL,
                "flush_access_log_on_connected": True,
            }
            proxy["typed_config"] |= {
                "access_log": [_logger("TcpGrpcAccessLogConfig")],
                "access_log_options": options,
            }
        return {"name": LOG_TAG, "filters": [proxy]}
    # Parsed, so that the caller cannot forge X-Forwarded-Client-Cert or a JWT's claim headers.
    timeout = {"timeout": configured_timeout(sidecar.settings.local_request_timeout_ms)}
    trailers = not (claims or sidecar.external_authz)
    filters = [
        forged_headers.removal_filter(trailers=trailers),
        *claim_headers.for_plaintext(snapshot),
        *external_authz.filters(snapshot),
    ]
    extra = {
        **external_authz.path_settings(sidecar),
        "request_headers_timeout": listeners.REQUEST_HEADERS_TIMEOUT,
        "http_protocol_options": http1.server_options(sidecar.service, trailers=trailers),
        "access_log": [_logger("HttpGrpcAccessLogConfig")] if report else [],
    }
    routes = {"route_config": listeners.route_table(LOG_TAG, types.LOCAL_APP, timeout)}
    return {"name": LOG_TAG, "filters": [listeners.connection_manager(LOG_TAG, routes, filters, extra)]}


def _logger(kind: str) -> EnvoyConfig:
    common = {**denied_calls.agent_log(LOG_TAG), "custom_tags": [{"tag": LOG_TAG, "literal": {"value": "1"}}]}
    return extension(LOG_TAG, f"envoy.extensions.access_loggers.grpc.v3.{kind}", common_config=common)


class EnvoyPlaintextCallers:
    """Counts an Envoy's plaintext callers. Its log does not show when an HTTP connection ends."""

    def __init__(self) -> None:
        self._callers = PlaintextCallers()
        self._connections: OrderedDict[tuple[str, int], None] = OrderedDict()

    def record(self, common: Any, now: float, *, http: bool) -> bool:
        """Count a log entry's common properties if they are a plaintext caller's. Return whether they are."""
        if LOG_TAG not in common.custom_tags:
            return False
        source = common.downstream_direct_remote_address.socket_address
        key = source.address[:64], source.port_value
        opened = int(key not in self._connections)
        has_ended = not http and not common.intermediate_log_entry
        self._connections[key] = None
        self._connections.move_to_end(key)
        if has_ended:
            del self._connections[key]
        elif len(self._connections) > CONNECTIONS_MAX:
            self._connections.popitem(last=False)
        self._callers.record(key[0], now, opened=opened, active=0 if http else opened - has_ended)
        return True

    def report(self, snapshot: Snapshot | None, *, has_log: bool = True) -> PlaintextReport | None:
        """Return the callers; None while the service is strict, which also resets the counts."""
        if snapshot is None or not (port := snapshot.self.plaintext_port):
            self._callers = PlaintextCallers()
            self._connections.clear()
            return None
        note = ""
        if port == snapshot.self.local_port and not snapshot.is_transparent:
            note = (
                f"Envoy does not listen on port {port}, which the app also uses: set LocalServicePort to another "
                "port, or use transparent mode and lictor connect redirect-traffic"
            )
        if not has_log:
            note = "Envoy cannot report callers with this bootstrap; regenerate it (lictor connect envoy -bootstrap)"
        return PlaintextReport(port, self._callers.all(), note)

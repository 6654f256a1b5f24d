"""Envoy's clusters, endpoints and secrets: the local app, the upstreams' instances, the certificates. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import quote

from node.api.envoy import handshake, http1, plan, rbac, types, withdrawn_endpoints
from node.api.envoy.app_source import app_source
from node.api.envoy.hostnames import other_addresses
from node.api.envoy.mesh_gateways import (
    gateway_route,
    routed_name,
    target_locality,
    with_failover,
    without_repeated_gateways,
)
from node.api.envoy.metric_names import stat_name_field
from node.api.envoy.settings import (
    ClusterSettings,
    as_uint32,
    circuit_breakers,
    configured_timeout,
    custom_message,
    local_app_circuit_breakers,
    seconds,
)
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig, address, extension, is_http, typed
from node.api.envoy.withdrawn_endpoints import HealthCheckAddress, WithdrawnEndpoint, cluster_name
from proxy.http.options import HttpOptions
from raftstate.model.proxy.expose import ExposedPath
from raftstate.model.proxy.plan import CONNECT_TIMEOUT_S
from raftstate.model.proxy.sidecar import Endpoint, Key, SidecarSelf, SidecarUpstream, key_of
from raftstate.model.rows.mesh_gateway import RoutedName, cluster_label
from raftstate.model.values.address import is_ip
from raftstate.model.values.caller_name import caller_name, hashed_label

UNMATCHABLE_SERVICE = ""
"""A placeholder service that no certificate matches."""
WEIGHT_MAX = 1_000_000
"""Maximum endpoint weight. Envoy rejects endpoints whose total weight exceeds 32 bits."""
EJECTION_FAILURES_MIN = 3
"""Consecutive connection failures before ejection, in clusters where ejection closes an instance's connections."""
CHECK_INTERVAL_S = 0.5
"""Delay between a health check response and the next request, which the agent holds open."""


class _Callee(NamedTuple):
    """What determines the TLS settings for an endpoint."""

    service: str
    cluster: str = ""
    name: RoutedName | None = None
    """Set if it is reached through mesh gateways."""

    @property
    def label(self) -> str:
        return _socket_label(self.service, self.cluster, self.name.route if self.name is not None else "")


_NOBODY = _Callee(UNMATCHABLE_SERVICE)


def _socket_label(service: str, cluster: str, route: str) -> str:
    """Return the value by which an endpoint's metadata selects its transport socket."""
    return hashed_label(service.lower(), cluster, route) if cluster else service


def local_app(snapshot: Snapshot) -> EnvoyConfig:
    """Return the local app's cluster. It has no endpoints if the app has no port."""
    sidecar = snapshot.self
    timeout = {"connect_timeout": configured_timeout(sidecar.settings.local_connect_timeout_ms, CONNECT_TIMEOUT_S)}
    if (custom_cluster := custom_message(sidecar, "envoy_local_cluster_json")) is not None:
        return {**timeout, **custom_cluster, "name": types.LOCAL_APP}
    cluster = _app_cluster(types.LOCAL_APP, sidecar, sidecar.local_port)
    return {**cluster, **timeout, "circuit_breakers": local_app_circuit_breakers(sidecar)}


def _app_cluster(name: str, sidecar: SidecarSelf, port: int) -> EnvoyConfig:
    """Return a cluster that delivers remote calls to a port of the app."""
    cluster = _static_cluster(name, sidecar.local_address, port, http=True)
    if not (source := app_source(sidecar)):
        return cluster
    if "dns_lookup_family" in cluster:
        cluster["dns_lookup_family"] = "V4_ONLY"
    return {**cluster, "upstream_bind_config": {"source_address": {"address": source, "port_value": 0}}}


def exposed_cluster(sidecar: SidecarSelf, path: ExposedPath) -> str:
    """Return the name of the cluster that an exposed path routes to."""
    return types.LOCAL_APP if path.local_path_port == sidecar.local_port else f"{types.EXPOSED}{path.local_path_port}"


def exposed_clusters(snapshot: Snapshot) -> dict[str, EnvoyConfig]:
    """Return the clusters for exposed paths on ports other than the app's service port."""
    sidecar = snapshot.self
    ports = {exposed_cluster(sidecar, item): item.local_path_port for item in sidecar.exposed}
    return {name: _app_cluster(name, sidecar, port) for name, port in ports.items() if name != types.LOCAL_APP}


def upstream_clusters(
    upstream: SidecarUpstream, snapshot: Snapshot, check_address: HealthCheckAddress | None = None
) -> dict[str, EnvoyConfig]:
    """Return an upstream's clusters: one, or one per resolver if it has a plan.

    ``check_address`` is where Envoy sends health checks, if any (see :mod:`node.api.envoy.withdrawn_endpoints`).
    """
    name = cluster_name(upstream)
    if upstream.loopback_port:
        http = is_http(upstream.protocol)
        host = upstream.loopback_address or snapshot.self.local_address
        return {name: _static_cluster(name, host, upstream.loopback_port, http=http)}
    if upstream.plan is None:
        settings = ClusterSettings(upstream, snapshot.self)
        callees = [_Callee(upstream.service or UNMATCHABLE_SERVICE)]
        cluster = _cluster(name, callees, upstream, snapshot, settings, check_address)
        return {name: cluster | stat_name_field(snapshot, upstream.service)}
    clusters = {}
    for node_name, node in plan.resolvers(upstream.plan).items():
        resolver_cluster = plan.node_cluster(name, node_name)
        callees = [
            _Callee(target.service, target.cluster, routed_name(upstream, target))
            for target in plan.targets(upstream.plan, node)
        ]
        services = list(dict.fromkeys(callees)) or [_NOBODY]
        settings = ClusterSettings(upstream, snapshot.self, node)
        clusters[resolver_cluster] = _cluster(resolver_cluster, services, upstream, snapshot, settings, check_address)
        if (first := upstream.plan.targets.get(node.target)) is not None:
            clusters[resolver_cluster] |= stat_name_field(snapshot, first.service, first.subset, first.cluster)
    return clusters


def for_authorization(clusters: dict[str, EnvoyConfig], upstream: SidecarUpstream) -> dict[str, EnvoyConfig]:
    """Return an authorization server's clusters with a fixed HTTP version, because checks have no client."""
    kind = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
    is_grpc = upstream.config["protocol"] == "grpc"
    version = {"http2_protocol_options": _http2_options(upstream)} if is_grpc else {"http_protocol_options": {}}
    result = {}
    for name, cluster in clusters.items():
        usual = cluster.get("typed_extension_protocol_options", {}).get(kind, {})
        errors = {"outlier_detection": usual["outlier_detection"]} if "outlier_detection" in usual else {}
        options = {kind: typed(kind, explicit_http_config=version, **errors)}
        result[name] = {**cluster, "typed_extension_protocol_options": options}
    return result


def _cluster(
    name: str,
    services: list[_Callee],
    upstream: SidecarUpstream,
    snapshot: Snapshot,
    settings: ClusterSettings,
    check_address: HealthCheckAddress | None,
) -> EnvoyConfig:
    """Return a cluster. Each endpoint must present a certificate for its own service."""
    cluster: EnvoyConfig = {
        "name": name,
        "type": "EDS",
        "eds_cluster_config": {"eds_config": types.ADS},
        **settings.cluster(),
        "transport_socket": _upstream_tls(services[0], snapshot),
    }
    matches: list[EnvoyConfig] = []
    if len(services) > 1:
        matches = [
            {"name": item.label, "match": {"service": item.label}, "transport_socket": _upstream_tls(item, snapshot)}
            for item in services
        ]
    if check_address is not None:
        cluster |= _health_check_fields(check_address, cluster["outlier_detection"])
        matches = [
            {"name": "check", "match": {"check": True}, "transport_socket": _PLAINTEXT},
            {
                "name": "withdrawn",
                "match": {"withdrawn": True},
                "transport_socket": _upstream_tls(_NOBODY, snapshot),
            },
            *matches,
        ]
    if matches:
        cluster["transport_socket_matches"] = matches
    if is_http(upstream.protocol):
        cluster["typed_extension_protocol_options"] = _protocol_options(
            _http2_options(upstream), **settings.protocol_options()
        )
    return cluster


def _health_check_fields(check_address: HealthCheckAddress, outlier_detection: EnvoyConfig) -> EnvoyConfig:
    """Return the cluster fields that close an endpoint's connections only when its health check fails."""
    threshold_key = "consecutive_local_origin_failure"
    check = {
        "timeout": "86400s",  # the agent responds sooner
        "interval": seconds(CHECK_INTERVAL_S),
        "no_traffic_interval": seconds(CHECK_INTERVAL_S),
        "unhealthy_interval": "0.05s",
        # A missing response is not a failure, because the agent may be down. Any status but 200 fails immediately.
        "unhealthy_threshold": 2**32 - 1,
        "healthy_threshold": 1,
        "http_health_check": {"path": f"/{quote(check_address.envoy, safe='')}"},
        "transport_socket_match_criteria": {"check": True},
    }
    return {
        "health_checks": [check],
        "close_connections_on_host_health_failure": True,
        # Ejection also closes an instance's connections, so it requires more than one or two failures. A call has
        # enough attempts to get past an instance that is being ejected (listeners.CONNECT_ATTEMPTS_MAX).
        "outlier_detection": outlier_detection
        | {threshold_key: max(outlier_detection[threshold_key], EJECTION_FAILURES_MIN)},
    }


def upstream_endpoints(
    upstream: SidecarUpstream,
    snapshot: Snapshot,
    check_address: HealthCheckAddress | None = None,
    withdrawn_by_key: Mapping[str, Mapping[Key, WithdrawnEndpoint]] = {},
) -> dict[str, EnvoyConfig]:
    """Return the endpoints of each of an upstream's clusters.

    ``withdrawn_by_key`` holds, by cluster, removed instances that are still listed but receive no calls.
    """
    if upstream.loopback_port:
        return {}
    nodes = {} if upstream.plan is None else plan.resolvers(upstream.plan)
    by_cluster = {plan.node_cluster(cluster_name(upstream), item): node for item, node in nodes.items()}
    return {
        name: _load_assignment(
            name,
            with_failover(rows, upstream.gateway_paths, lambda item: rbac.is_endpoint_revoked(item, snapshot)),
            snapshot,
            ClusterSettings(upstream, snapshot.self, by_cluster.get(name)),
            check_address,
            withdrawn_by_key.get(name, {}),
            http=is_http(upstream.protocol),
        )
        for name, rows in withdrawn_endpoints.groups(upstream).items()
    }


def _load_assignment(
    name: str,
    groups: Sequence[Sequence[Endpoint]],
    snapshot: Snapshot,
    settings: ClusterSettings,
    check_address: HealthCheckAddress | None,
    withdrawn_by_key: Mapping[Key, WithdrawnEndpoint],
    *,
    http: bool,
) -> EnvoyConfig:
    """Return a cluster's endpoints in descending priority, without revoked instances."""
    assignment: EnvoyConfig = {"cluster_name": name}
    rows: list[EnvoyConfig] = []
    usable = [
        [
            item
            for item in group
            if key_of(item) not in withdrawn_by_key and not rbac.is_endpoint_revoked(item, snapshot)
        ]
        for group in _without_replaced(without_repeated_gateways(groups))
    ]
    last_resort = _last_resort(usable)
    for item in withdrawn_by_key.values():
        usable[min(item.group, len(usable) - 1)].append(item.endpoint)
    priorities, factor = settings.priorities(usable)
    for part in priorities:
        if part:  # Envoy requires consecutive priorities
            endpoints = [
                _endpoint(item, name, check_address, withdrawn=key_of(item) in withdrawn_by_key) for item in part
            ]
            for instance, endpoint in zip(part, endpoints, strict=True):
                if key_of(instance) in last_resort:
                    endpoint["health_status"] = "DEGRADED"
            locality = target_locality(part[0]) if http else {}  # TCP connections are not pooled
            rows.append({"priority": len(rows), "lb_endpoints": endpoints, **locality})
    if rows:
        assignment["endpoints"] = rows
    if factor:
        assignment["policy"] = {"overprovisioning_factor": factor}
    return assignment


def _last_resort(groups: Sequence[Sequence[Endpoint]]) -> set[Key]:
    """Return the first target's instances if no target has a healthy one. Envoy would use those of all targets."""
    targets = [group for group in groups if group]
    if len(targets) < 2 or any(item.healthy for group in targets for item in group):
        return set()
    return set(map(key_of, targets[0]))


def _without_replaced(groups: Sequence[Sequence[Endpoint]]) -> list[list[Endpoint]]:
    """Omit unhealthy instances whose address a healthy one has, in any target. Envoy uses only the first at each."""
    taken = {(item.address, item.port) for group in groups for item in group if item.healthy}
    return [[item for item in group if item.healthy or (item.address, item.port) not in taken] for group in groups]


def _endpoint(
    instance: Endpoint, cluster: str, check_address: HealthCheckAddress | None, *, withdrawn: bool
) -> EnvoyConfig:
    identity = {"instance": instance.service_id, "node": instance.node}
    endpoint: EnvoyConfig = {"address": address(instance.address, instance.port)}
    if others := other_addresses(instance):
        endpoint["hostname"] = hashed_label(*others)  # Envoy ignores a change of these addresses alone
        endpoint["additional_addresses"] = [{"address": address(host, instance.port)} for host in others]
    if check_address is not None:
        endpoint["health_check_config"] = {
            "address": address(check_address.address, check_address.port),
            "hostname": withdrawn_endpoints.label(cluster, key_of(instance)),
        }
    label = _socket_label(instance.service, instance.cluster, gateway_route(instance))
    socket_match: EnvoyConfig = {"withdrawn": True} if withdrawn else {"service": label}
    return {
        "endpoint": endpoint,
        "health_status": "HEALTHY" if instance.healthy and not withdrawn else "UNHEALTHY",
        "load_balancing_weight": min(max(instance.weight, 1), WEIGHT_MAX),
        "metadata": {"filter_metadata": {"lictor": identity, "envoy.transport_socket_match": socket_match}},
    }


def outbound_secrets(snapshot: Snapshot) -> dict[str, EnvoyConfig]:
    """Return the leaf certificate and key, and the trust bundles of this cluster and of those that it calls."""
    certificate = {
        "certificate_chain": {"inline_string": snapshot.leaf.cert_pem},
        "private_key": {"inline_string": snapshot.leaf.private_key_pem},
    }
    secrets: dict[str, EnvoyConfig] = {types.LEAF_SECRET: {"name": types.LEAF_SECRET, "tls_certificate": certificate}}
    called = {item.cluster for up in snapshot.upstreams if up.plan is not None for item in up.plan.targets.values()}
    for issuer in filter(None, map(snapshot.for_cluster, sorted(called | {""}))):
        secrets |= _trust_secret(issuer)
    return secrets


def inbound_secrets(snapshot: Snapshot, access: rbac.Access, *, http: bool) -> dict[str, EnvoyConfig]:
    """Return the trust bundle of ``snapshot.cluster``, and the same bundle restricted to allowed callers."""
    bundle = _bundle(snapshot)
    names = handshake.admitted_names(snapshot, access, http=http)
    inbound = snapshot.scoped(types.INBOUND_TRUST_SECRET)
    return {
        **_trust_secret(snapshot),
        inbound: {
            "name": inbound,
            "validation_context": {**bundle, "match_typed_subject_alt_names": _uri_sans(names)},
        },
    }


def _trust_secret(snapshot: Snapshot) -> dict[str, EnvoyConfig]:
    """Return the secret with the roots of ``snapshot.cluster``, by its name."""
    name = snapshot.scoped(types.TRUST_SECRET)
    return {name: {"name": name, "validation_context": _bundle(snapshot)}}


def _bundle(snapshot: Snapshot) -> EnvoyConfig:
    return {"trusted_ca": {"inline_string": "\n".join(snapshot.roots)}}


def common_tls(validation: EnvoyConfig, curves: Sequence[str]) -> EnvoyConfig:
    """Return the TLS settings for both directions: TLS 1.3, our certificate, and peer validation."""
    params: EnvoyConfig = {"tls_minimum_protocol_version": "TLSv1_3", "tls_maximum_protocol_version": "TLSv1_3"}
    if curves:
        params["ecdh_curves"] = list(curves)
    return {
        "tls_params": params,
        "tls_certificate_sds_secret_configs": [secret(types.LEAF_SECRET)],
        **validation,
    }


def secret(name: str) -> EnvoyConfig:
    """Return an SDS reference to a secret that is delivered on this stream."""
    return {"name": name, "sds_config": types.ADS}


def peer_validation(service: str, snapshot: Snapshot) -> EnvoyConfig:
    """Return the validation context that requires a peer's certificate to be for this service."""
    uri = rbac.spiffe_uri(service, snapshot) if service else handshake.unmatchable_name(snapshot)
    return {
        "combined_validation_context": {
            "default_validation_context": {"match_typed_subject_alt_names": _uri_sans([{"exact": uri}])},
            "validation_context_sds_secret_config": secret(snapshot.scoped(types.TRUST_SECRET)),
        }
    }


_PLAINTEXT = extension(
    "envoy.transport_sockets.raw_buffer", "envoy.extensions.transport_sockets.raw_buffer.v3.RawBuffer"
)


def _upstream_tls(callee: _Callee, snapshot: Snapshot) -> EnvoyConfig:
    sidecar = snapshot.self
    issuer = snapshot.for_cluster(callee.cluster)
    validation = peer_validation(callee.service if issuer is not None else UNMATCHABLE_SERVICE, issuer or snapshot)
    origin = cluster_label(sidecar.trust_domain, sidecar.datacenter) if callee.cluster else ""
    name = caller_name(sidecar.service, sidecar.service_id, origin)
    return extension(
        "envoy.transport_sockets.tls",
        "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
        common_tls_context=common_tls(validation, sidecar.ecdh_curves.outgoing),
        sni=name if callee.name is None else callee.name.server_name(name),
        # As a client, Envoy verifies the certificate of a resumed session again, and drops sessions with their
        # context. As a server it does not: see listeners.py and docs/design/identity.md.
        max_session_keys=4,
    )


def _uri_sans(matchers: list[EnvoyConfig]) -> list[EnvoyConfig]:
    return [{"san_type": "URI", "matcher": matcher} for matcher in matchers]


def _static_cluster(name: str, host: str, port: int, *, http: bool) -> EnvoyConfig:
    assignment: EnvoyConfig = {"cluster_name": name}
    if port:
        assignment["endpoints"] = [{"lb_endpoints": [{"endpoint": {"address": address(host, port)}}]}]
    cluster: EnvoyConfig = {
        "name": name,
        "type": "STATIC",
        "connect_timeout": seconds(CONNECT_TIMEOUT_S),
        "load_assignment": assignment,
        "circuit_breakers": circuit_breakers(),
    }
    if port and not is_ip(host):  # resolved by Envoy, which shares the app's network and may not share the agent's
        cluster |= {"type": "LOGICAL_DNS", "dns_lookup_family": "ALL"}
    if http:
        cluster["typed_extension_protocol_options"] = _protocol_options({})
    return cluster


def _http2_options(upstream: SidecarUpstream) -> EnvoyConfig:
    """Return the options that make Envoy open another connection at a built-in sidecar's stream limit.

    Envoy does not wait for the peer's SETTINGS, so the excess streams of a burst would be refused. With a limit on
    connections, however, these options would also limit the calls to another Envoy.
    """
    limits = upstream.config.get("limits")
    if isinstance(limits, Mapping) and as_uint32(limits.get("max_connections")) is not None:
        return {}
    return {"max_concurrent_streams": HttpOptions().streams_max}


def _protocol_options(http2: EnvoyConfig, **other_fields: EnvoyConfig) -> dict[str, Any]:
    """Return the options to forward HTTP/1.1 as HTTP/1.1, and HTTP/2 as HTTP/2."""
    options = typed(
        "envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
        common_http_protocol_options={
            "max_headers_count": http1.RESPONSE_HEADERS_MAX,
            "max_response_headers_kb": http1.HEADERS_KB_MAX,
        },
        use_downstream_protocol_config={
            "http_protocol_options": {"enable_trailers": True},
            "http2_protocol_options": http2,
        },
        **other_fields,
    )
    return {"envoy.extensions.upstreams.http.v3.HttpProtocolOptions": options}

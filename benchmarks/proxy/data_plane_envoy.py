"""Envoy for :mod:`benchmarks.proxy.data_plane`: one worker thread, TLS 1.3, a certificate on both sides, RBAC, no
xDS."""

import json
import subprocess
from pathlib import Path
from typing import Any

from cli.commands.connect.envoy import find_binary
from tests.support.trust.certs import TestCA

TYPE = "type.googleapis.com/envoy."


def start(directory: Path, name: str, config: dict[str, Any]) -> subprocess.Popen[bytes]:
    """Start an Envoy with a static configuration."""
    return subprocess.Popen(command(directory, name, config))


def command(directory: Path, name: str, config: dict[str, Any]) -> list[str]:
    """Write a configuration, and return the command that runs it."""
    path = directory / f"{name}.json"
    path.write_text(json.dumps(config))
    options = ["--concurrency", "1", "--use-dynamic-base-id", "--log-level", "error"]
    return [find_binary(""), "--config-path", str(path), *options]


def inbound(ca: TestCA, port: int, app_port: int, protocol: str, method: str = "GET") -> dict[str, Any]:
    """Return the app's public listener, which allows only ``web``, and for HTTP only ``method`` with the prefix
    ``/``.

    ``protocol``: ``tcp``, ``http`` or ``http2``.
    """
    rules: dict[str, Any] = {
        "action": "ALLOW",
        "policies": {
            "web": {
                "permissions": [{"any": True}],
                "principals": [{"authenticated": {"principal_name": {"exact": _uri(ca, "web")}}}],
            }
        },
    }
    if protocol != "tcp":
        by_method = {"header": {"name": ":method", "string_match": {"exact": method}}}
        path = {"url_path": {"path": {"prefix": "/"}}}
        rules["policies"]["web"]["permissions"] = [{"and_rules": {"rules": [by_method, path]}}]
        filters = [_http("in", "app", [_filter("http.rbac", "filters.http.rbac.v3.RBAC", rules=rules)])]
    else:
        rbac = _filter("network.rbac", "filters.network.rbac.v3.RBAC", stat_prefix="in", rules=rules)
        filters = [rbac, _tcp("app")]
    context = {
        "@type": TYPE + "extensions.transport_sockets.tls.v3.DownstreamTlsContext",
        "common_tls_context": _tls(ca, "backend", f"spiffe://{ca.trust_domain}/"),
        "require_client_certificate": True,
        "disable_stateless_session_resumption": True,
        "disable_stateful_session_resumption": True,
    }
    chain = {"transport_socket": _socket(context), "filters": filters}
    return _bootstrap(port, chain, {"name": "app", **_to(app_port, "app", protocol)})


def outbound(ca: TestCA, port: int, peer_port: int, protocol: str) -> dict[str, Any]:
    """Return the listener that the app of ``web`` calls to reach ``backend``."""
    context: dict[str, Any] = {
        "@type": TYPE + "extensions.transport_sockets.tls.v3.UpstreamTlsContext",
        "common_tls_context": _tls(ca, "web", _uri(ca, "backend")),
        "max_session_keys": 0,
    }
    if protocol == "http2":
        context["common_tls_context"]["alpn_protocols"] = ["h2"]
    chain = {"filters": [_tcp("peer") if protocol == "tcp" else _http("out", "peer", [])]}
    peer = {"name": "peer", **_to(peer_port, "peer", protocol), "transport_socket": _socket(context)}
    return _bootstrap(port, chain, peer)


def mesh_gateway(port: int, next_port: int, server_name: str) -> dict[str, Any]:
    """Return a listener that relays the TLS connections with this SNI, without terminating them."""
    chain = {"filter_chain_match": {"server_names": [server_name]}, "filters": [_tcp("next")]}
    config = _bootstrap(port, chain, {"name": "next", **_to(next_port, "next", "tcp")})
    inspector = _filter("listener.tls_inspector", "filters.listener.tls_inspector.v3.TlsInspector")
    config["static_resources"]["listeners"][0]["listener_filters"] = [inspector]
    return config


def _uri(ca: TestCA, service: str) -> str:
    return f"spiffe://{ca.trust_domain}/ns/default/dc/dc1/svc/{service}"


def _tls(ca: TestCA, service: str, peer: str) -> dict[str, Any]:
    leaf = ca.leaf(service, f"{service}-1")
    return {
        "tls_params": {"tls_minimum_protocol_version": "TLSv1_3", "tls_maximum_protocol_version": "TLSv1_3"},
        "tls_certificates": [
            {
                "certificate_chain": {"inline_string": leaf.cert_pem},
                "private_key": {"inline_string": leaf.private_key_pem},
            }
        ],
        "validation_context": {
            "trusted_ca": {"inline_string": ca.root_pem},
            "match_typed_subject_alt_names": [{"san_type": "URI", "matcher": {"prefix": peer}}],
        },
    }


def _socket(context: dict[str, Any]) -> dict[str, Any]:
    return {"name": "envoy.transport_sockets.tls", "typed_config": context}


def _filter(name: str, message: str, **fields: Any) -> dict[str, Any]:
    return {"name": f"envoy.filters.{name}", "typed_config": {"@type": f"{TYPE}extensions.{message}", **fields}}


def _tcp(cluster: str) -> dict[str, Any]:
    return _filter("network.tcp_proxy", "filters.network.tcp_proxy.v3.TcpProxy", stat_prefix=cluster, cluster=cluster)


def _http(prefix: str, cluster: str, filters: list[dict[str, Any]]) -> dict[str, Any]:
    route = {"match": {"prefix": "/"}, "route": {"cluster": cluster, "timeout": "0s"}}
    return _filter(
        "network.http_connection_manager",
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix=prefix,
        generate_request_id=False,
        http_filters=[*filters, _filter("http.router", "filters.http.router.v3.Router")],
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
    )


def _address(port: int) -> dict[str, Any]:
    return {"socket_address": {"address": "127.0.0.1", "port_value": port}}


def _to(port: int, name: str, protocol: str) -> dict[str, Any]:
    bound = {"max_connections": 100_000, "max_pending_requests": 100_000, "max_requests": 100_000}
    options = "upstreams.http.v3.HttpProtocolOptions"
    http2 = {"@type": TYPE + "extensions." + options, "explicit_http_config": {"http2_protocol_options": {}}}
    return {
        **(
            {"typed_extension_protocol_options": {"envoy.extensions." + options: http2}}
            if protocol == "http2"
            else {}
        ),
        "type": "STATIC",
        "connect_timeout": "5s",
        "circuit_breakers": {"thresholds": [bound]},
        "load_assignment": {
            "cluster_name": name,
            "endpoints": [{"lb_endpoints": [{"endpoint": {"address": _address(port)}}]}],
        },
    }


def _bootstrap(port: int, chain: dict[str, Any], cluster: dict[str, Any]) -> dict[str, Any]:
    listener = {"name": "listener", "address": _address(port), "filter_chains": [chain]}
    return {"static_resources": {"listeners": [listener], "clusters": [cluster]}}

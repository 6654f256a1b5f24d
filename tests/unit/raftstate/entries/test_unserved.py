"""Unsupported Consul settings are rejected by name, unless their value has no effect."""

from typing import Any

import pytest

from raftstate.entries import BadEntry, check_new_entry
from raftstate.model.values.input_warnings import WarningsTo

DEFAULTS, GLOBAL, RESOLVER, ROUTER = "service-defaults", "proxy-defaults", "service-resolver", "service-router"
SPLITTER, ROUTE, GATEWAY = "service-splitter", "http-route", "api-gateway"
EGRESS, KEYS, INTENTIONS = "terminating-gateway", "jwt-provider", "service-intentions"
LAMBDA = "serverless.consul.hashicorp.com/v1alpha1/lambda/enabled"
GATEWAY_FAILURES = {"PassiveHealthCheck": {"ConsecutiveGatewayFailure": 5}}


def rules(*services: dict[str, Any], **rule: Any) -> dict[str, Any]:
    return {"Parents": [{"Name": "edge"}], "Rules": [{"Services": services or [{"Name": "a"}], **rule}]}


def asking(clients: dict[str, Any]) -> dict[str, Any]:
    return {"Listeners": [{"Name": "web", "Port": 443, "TLS": {"ClientValidation": clients}}]}


def served(kind: str, entry: dict[str, Any]) -> None:
    check_new_entry(kind, "web", entry)


@pytest.mark.parametrize(
    ("kind", "entry", "field"),
    [
        (DEFAULTS, {"Mode": "opaque"}, "Mode"),
        (DEFAULTS, {"Meta": {"lictor-intentions": "off"}}, "Meta['lictor-intentions']"),
        (GLOBAL, {"meta": {"lictor-intentions": ""}}, "Meta['lictor-intentions']"),
        (RESOLVER, {"Meta": {"lictor-intentions": "audit"}}, "Meta['lictor-intentions']"),
        (DEFAULTS, {"mutual_tls_mode": "off"}, "MutualTLSMode"),
        (DEFAULTS, {"TransparentProxy": {"OutboundListenerPort": 70000}}, "TransparentProxy"),
        (DEFAULTS, {"MeshGateway": {"Mode": "nearest"}}, "MeshGateway"),
        (DEFAULTS, {"Expose": {"Paths": [{"Path": "/health", "ListenerPort": 21500}]}}, "Expose"),
        (DEFAULTS, {"expose": {"paths": [{"port": 1}]}}, "Expose.Paths[0].port"),
        (DEFAULTS, {"EnvoyExtensions": [{"Name": "builtin/lua"}]}, "EnvoyExtensions"),
        (DEFAULTS, {"BalanceInboundConnections": "fair"}, "BalanceInboundConnections"),
        (DEFAULTS, {"ExternalSNI": "x.example"}, "ExternalSNI"),
        (DEFAULTS, {"Meta": {LAMBDA: "true"}}, f"Meta['{LAMBDA}']"),
        (EGRESS, {"CredentialInjection": {"UDSPath": "/run/keys.sock"}}, "CredentialInjection"),
        (EGRESS, {"Services": [{"Name": "ai", "Credential": {"Mode": "inject"}}]}, "Services[0].Credential"),
        (EGRESS, {"Services": [{"Name": "db", "SNI": "db.example:5432"}]}, "Services[0].SNI"),
        (KEYS, {"JSONWebKeySet": {"Remote": {"URI": "https://a/", "JWKSCluster": {"TLSCertificates": {
            "CaCertificateProviderInstance": {"InstanceName": "a"}}}}}},
         "JSONWebKeySet.Remote.JWKSCluster.TLSCertificates.CaCertificateProviderInstance"),
        (INTENTIONS, {"Sources": [{"Name": "a", "Action": "deny", "JWT": {"Providers": [{"Name": "b"}]}}]},
         "Sources[0].JWT"),
        (DEFAULTS, {"Protocol": "http", "Destination": {"Addresses": "*.a", "Port": 1}}, "Destination.Addresses"),
        (
            DEFAULTS, {"UpstreamConfig": {"Defaults": {"MeshGateway": {"Mode": "far"}}}},
            "UpstreamConfig.Defaults.MeshGateway",
        ),
        (DEFAULTS, {"UpstreamConfig": {"Defaults": {"Name": "db"}}}, "UpstreamConfig.Defaults.Name"),
        (
            DEFAULTS,
            {"UpstreamConfig": {"Overrides": [{"Name": "db", "BalanceOutboundConnections": "fair"}]}},
            "UpstreamConfig.Overrides[0].BalanceOutboundConnections",
        ),
        (GLOBAL, {"AccessLogs": {"Enabled": True, "Type": "syslog"}}, "AccessLogs.Type"),
        (GLOBAL, {"AccessLogs": {"Enabled": True, "Type": "file"}}, "AccessLogs.Path"),
        (GLOBAL, {"AccessLogs": {"Enabled": True, "Path": "/a"}}, "AccessLogs.Path"),
        (GLOBAL, {"AccessLogs": {"JSONFormat": "{}", "TextFormat": "a"}}, "AccessLogs.TextFormat"),
        (GLOBAL, {"AccessLogs": {"JSONFormat": "[]"}}, "AccessLogs.JSONFormat"),
        (GLOBAL, {"FailoverPolicy": {"Mode": "order-by-locality"}}, "FailoverPolicy"),
        (GLOBAL, {"PrioritizeByLocality": {"Mode": "failover"}}, "PrioritizeByLocality"),
        (GLOBAL, {"Config": {"envoy_tracing_json": "{"}}, "Config['envoy_tracing_json']"),
        (GLOBAL, {"Config": {"local_request_timeout_ms": "5s"}}, "Config['local_request_timeout_ms']"),
        (GLOBAL, {"Config": {"max_inbound_connections": -1}}, "Config['max_inbound_connections']"),
        (GLOBAL, {"Config": {"balance_inbound_connections": "fair"}}, "Config['balance_inbound_connections']"),
        (RESOLVER, {"PrioritizeByLocality": {"Mode": "always"}}, "PrioritizeByLocality"),
        (
            RESOLVER, {"Failover": {"*": {"Service": "b", "Policy": {"Mode": "order-by-locality"}}}},
            "Failover['*'].Policy",
        ),
        (ROUTER, {"Routes": [{"Destination": {"RequestHeaders": {"Set": {"x-ip": "%DOWNSTREAM_REMOTE_ADDRESS%"}}}}]},
         "Routes[0].Destination.RequestHeaders.Set['x-ip']"),
        (SPLITTER, {"Splits": [{"Weight": 100, "ResponseHeaders": {"Add": {"x": "a %REQ(x-id):8% b"}}}]},
         "Splits[0].ResponseHeaders.Add['x']"),
        (ROUTE, rules(Filters={"JWT": {"Providers": []}}), "Rules[0].Filters.JWT.Providers"),
        (GATEWAY, asking({}), "Listeners[0].TLS.ClientValidation"),
        (GATEWAY, asking({"CACert": "PEM", "CAFile": "/ca"}), "Listeners[0].TLS.ClientValidation"),
        (GATEWAY, asking({"CACert": "/ca.pem"}), "Listeners[0].TLS.ClientValidation.CACert"),
        (GATEWAY, asking({"CAFile": "ca.pem"}), "Listeners[0].TLS.ClientValidation.CAFile"),
        (ROUTE, rules(Filters={"RetryFilter": {"RetryOn": ["often"]}}), "Rules[0].Filters.RetryFilter.RetryOn[0]"),
        (ROUTE, rules(Filters={"URLRewrite": {"Path": "v2"}}), "Rules[0].Filters.URLRewrite.Path"),
        (ROUTE, rules(Filters={"URLRewrite": {"Path": "/v2"}}, Matches=[{"Path": {"Match": "regex", "Value": "/."}}]),
         "Rules[0].Filters.URLRewrite"),
        (ROUTE, rules(ResponseFilters={"Headers": [{"Set": {"x": "%PROTOCOL%"}}]}),
         "Rules[0].ResponseFilters.Headers[0].Set['x']"),
        (ROUTE, rules({"Name": "a", "Filters": {"TimeoutFilter": {"IdleTimeout": "1s"}}}),
         "Rules[0].Services[0].Filters.TimeoutFilter"),
        (ROUTE, rules({"Name": "a"}, {"Name": "b", "Filters": {"SkipDefaultJWT": True}}),
         "Rules[0].Services[1].Filters.SkipDefaultJWT"),
    ],
)  # fmt: skip
def test_unsupported_settings_are_rejected_by_field(kind: str, entry: dict[str, Any], field: str) -> None:
    with pytest.raises(BadEntry) as error:
        served(kind, entry)
    assert error.value.field == field, str(error.value)
    assert f"{kind} 'web': {field}: " in str(error.value)


@pytest.mark.parametrize("levels", [200, 15_000, 200_000])
def test_json_in_a_string_has_the_nesting_limit_of_other_input(levels: int) -> None:
    text = '{"a":' + "[" * levels + "]" * levels + "}"
    for entry in ({"Config": {"envoy_tracing_json": text}}, {"AccessLogs": {"JSONFormat": text}}):
        with pytest.raises(BadEntry, match="the limit is 128 levels"):
            served(GLOBAL, entry)


NOTHING = {"MeshGateway": {}, "TransparentProxy": {}, "Expose": {"Checks": False, "Paths": None}, "Mode": ""}


@pytest.mark.parametrize(
    ("kind", "entry"),
    [
        (DEFAULTS, {**NOTHING, "Protocol": "http", "Destination": None, "RateLimits": None, "EnvoyExtensions": []}),
        (DEFAULTS, {"expose": {"checks": True}}),
        (DEFAULTS, {"expose": {"paths": {"path": "/a", "listener_port": 1, "local_path_port": 2}}}),
        (
            GLOBAL,
            {"Expose": {"Paths": [{"Path": "/", "ListenerPort": 1, "LocalPathPort": 2, "ParsedFromCheck": False}]}},
        ),
        (DEFAULTS, {"Mode": "direct", "MutualTLSMode": "strict", "MeshGateway": {"Mode": "none"}}),
        (DEFAULTS, {"UpstreamConfig": {"Defaults": {"MeshGateway": {}, "Limits": None}, "Overrides": None}}),
        (GLOBAL, {**NOTHING, "AccessLogs": {"Enabled": False, "Type": ""}, "FailoverPolicy": None, "Config": None}),
        (GLOBAL, {"Config": {"protocol": "http", "local_connect_timeout_ms": 500, "envoy_tracing_json": ""}}),
        (GLOBAL, {"AccessLogs": {"Enabled": True, "JSONFormat": '{"a": "%PROTOCOL%"}'}}),
        (GLOBAL, {"AccessLogs": {"Enabled": True, "Type": "file", "Path": "/var/log/calls", "TextFormat": "a"}}),
        (GLOBAL, {"Config": {"Protocol": "http"}}),
        (GLOBAL, {"Config": {"local_connect_timeout_ms": 1000, "handshake_timeout_ms": 10000}}),
        (GLOBAL, {"MeshGateway": {"Mode": "local"}, "Config": {"envoy_gateway_remote_tcp_enable_keepalive": True}}),
        (GLOBAL, {"Config": {"envoy_dns_discovery_type": "STRICT_DNS", "envoy_mesh_gateway_no_default_bind": True}}),
        (
            DEFAULTS,
            {
                "BalanceInboundConnections": "exact_balance",
                "UpstreamConfig": {
                    "Defaults": {"MeshGateway": {"Mode": "local"}, "BalanceOutboundConnections": "exact_balance"},
                    "Overrides": [{"Name": "dashboard", "MeshGateway": {"Mode": "remote"}}],
                },
            },
        ),
        (RESOLVER, {"PrioritizeByLocality": {"Mode": "failover"}, "Failover": None, "Redirect": None}),
        (RESOLVER, {"Failover": {"*": {"Service": "b", "Policy": {"Mode": "sequential", "Regions": None}}}}),
        (ROUTER, {"Routes": [{"Match": None, "Destination": None}, {"Destination": {"RetryOn": ["5xx"]}}]}),
        ("service-splitter", {"Splits": [{"Weight": 100}]}),
    ],
)
def test_supported_and_neutral_settings_are_accepted(kind: str, entry: dict[str, Any]) -> None:
    served(kind, entry)


@pytest.mark.parametrize(
    ("kind", "entry", "field"),
    [
        (DEFAULTS, {"MaxRequestHeadersKB": 96}, "MaxRequestHeadersKB"),
        (GLOBAL, {"Config": {"envoy_bootstrap_json_tpl": "{}"}}, "Config['envoy_bootstrap_json_tpl']"),
        (ROUTE, rules({"Name": "a", "Limits": GATEWAY_FAILURES}), "ConsecutiveGatewayFailure"),
        ("ingress-gateway", {"Defaults": GATEWAY_FAILURES}, "ConsecutiveGatewayFailure"),
        ("ingress-gateway", {"Listeners": [{"Port": 1, "Services": [{"Name": "a", **GATEWAY_FAILURES}]}]},
         "ConsecutiveGatewayFailure"),
        ("mesh", {"TLS": {"Incoming": {"TLSMaxVersion": "TLSv1_2"}}}, "TLS.Incoming.TLSMaxVersion"),
        ("mesh", {"tls": {"outgoing": {"cipher_suites": ["X"]}}}, "TLS.Outgoing.CipherSuites"),
        ("mesh", {"HTTP": {"SanitizeXForwardedClientCert": True}}, "HTTP.SanitizeXForwardedClientCert"),
    ],
)  # fmt: skip
def test_a_setting_that_neither_routes_nor_protects_is_ignored(kind: str, entry: dict[str, Any], field: str) -> None:
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        served(kind, entry)
    assert [f"{field} is stored, but has no effect" in warning for warning in warnings] == [True]


@pytest.mark.parametrize(
    ("kind", "entry"),
    [
        (ROUTER, {"Routes": [{"Destination": {"RetryOn": ["5xx", "envoy-ratelimited"]}}]}),
        (ROUTE, rules(Filters={"RetryFilter": {"RetryOn": ["envoy-ratelimited"]}})),
    ],
)
def test_a_retry_condition_that_cannot_occur_is_stored_with_a_warning(kind: str, entry: dict[str, Any]) -> None:
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        served(kind, entry)
    assert ["'envoy-ratelimited' is stored" in warning for warning in warnings] == [True]

"""A valid body for each endpoint that takes one."""

import uuid
from typing import Any

from tests.support.api.http_api import TRUST_DOMAIN
from tests.support.trust.provider import Signer

CHECK = {
    "CheckID": "c", "Name": "c", "Notes": "n", "HTTP": "http://127.0.0.1:1/", "Method": "GET", "Body": "b",
    "Header": {"X-A": ["b"]}, "DisableRedirects": True, "TLSServerName": "a", "TLSSkipVerify": True,
    "Interval": "10m", "Timeout": "1s", "Status": "passing", "SuccessBeforePassing": 1, "FailuresBeforeWarning": 1,
    "FailuresBeforeCritical": 1, "DeregisterCriticalServiceAfter": "10m", "OutputMaxSize": 100,
}  # fmt: skip
UPSTREAM = {
    "DestinationType": "service", "DestinationName": "db", "LocalBindAddress": "127.0.0.1",
    "LocalBindPort": 9000, "Config": {"connect_timeout_ms": 100},
}  # fmt: skip
SERVICE = {
    "ID": "web", "Name": "web", "Tags": ["a"], "Meta": {"k": "v"}, "Port": 80, "Address": "127.0.0.1",
    "TaggedAddresses": {"lan": {"Address": "127.0.0.1", "Port": 80}}, "EnableTagOverride": True,
    "Weights": {"Passing": 1, "Warning": 1}, "Check": CHECK,
    "Connect": {"SidecarService": {"Port": 21000, "Proxy": {"Upstreams": [UPSTREAM], "Config": {"a": 1}}}},
}  # fmt: skip
PROXY = {
    "Name": "web-proxy", "Kind": "connect-proxy", "Port": 21001,
    "Proxy": {
        "DestinationServiceName": "web", "DestinationServiceID": "web", "LocalServiceAddress": "127.0.0.1",
        "LocalServicePort": 80, "Upstreams": [UPSTREAM],
    },
}  # fmt: skip
PERMISSION = {
    "Action": "allow",
    "HTTP": {
        "PathPrefix": "/a", "Methods": ["GET"],
        "Header": [{"Name": "x", "Exact": "y", "Invert": True, "IgnoreCase": True}],
    },
}  # fmt: skip
INTENTION = {
    "SourceName": "a",
    "DestinationName": "b",
    "SourceType": "consul",
    "Description": "d",
    "Meta": {"k": "v"},
}
CONFIG_ENTRIES: list[dict[str, Any]] = [
    {"Kind": "service-defaults", "Name": "b", "Protocol": "http", "MaxInboundConnections": 5, "Meta": {"k": "v"}},
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    {
        "Kind": "service-resolver", "Name": "web", "DefaultSubset": "v1", "ConnectTimeout": "5s",
        "RequestTimeout": "5s",
        "Subsets": {"v1": {"Filter": "Service.Meta.v == 1", "OnlyPassing": True}},
    },
    {
        "Kind": "service-splitter", "Name": "web",
        "Splits": [{"Weight": 100, "Service": "web", "ServiceSubset": "v1"}],
    },
    {
        "Kind": "service-router", "Name": "web",
        "Routes": [
            {
                "Match": {"HTTP": {"PathPrefix": "/a", "QueryParam": [{"Name": "q", "Exact": "1"}]}},
                "Destination": {"Service": "web", "PrefixRewrite": "/", "RequestTimeout": "5s", "NumRetries": 1},
            }
        ],
    },
    {
        "Kind": "service-intentions", "Name": "b",
        "Sources": [{"Name": "a", "Type": "consul", "Permissions": [PERMISSION], "Description": "d"}],
    },
]  # fmt: skip
QUERY = {
    "Name": "q", "DNS": {"TTL": "1s"},
    "Service": {
        "Service": "web", "OnlyPassing": True, "Near": "_agent", "Tags": ["a"], "NodeMeta": {"k": "v"},
        "ServiceMeta": {"k": "v"}, "IgnoreCheckIDs": ["c"], "Connect": True,
    },
}  # fmt: skip
KV = {"Verb": "set", "Key": "k", "Value": "dg==", "Flags": 1}
METHOD = {
    "Name": "m", "Type": "jwt", "Description": "d",
    "Config": {"JWTValidationPubKeys": [Signer().pem()], "ClaimMappings": {"a": "a"}},
}  # fmt: skip
BODIES: dict[str, list[Any]] = {
    "PUT /v1/agent/service/register": [SERVICE, PROXY],
    "PUT /v1/agent/check/register": [CHECK],
    "PUT /v1/agent/check/update/{id}": [{"Status": "passing", "Output": "o"}],
    "PUT /v1/config": CONFIG_ENTRIES,
    "POST /v1/connect/intentions": [INTENTION | {"Action": "allow"}],
    "PUT /v1/connect/intentions/{id}": [INTENTION | {"Action": "deny"}],
    "PUT /v1/connect/intentions/exact?source=x&destination=b": [{"Permissions": [PERMISSION], "Description": "d"}],
    "PUT /v1/connect/ca/configuration": [{"Provider": "consul", "Config": {"LeafCertTTL": "10h"}}],
    "PUT /v1/connect/revocations": [{"Kind": "service", "Value": "old", "Service": "", "Reason": "r"}],
    "POST /v1/agent/connect/authorize": [
        {
            "Target": "b", "ClientCertURI": f"spiffe://{TRUST_DOMAIN}/ns/default/dc/dc1/svc/a",
            "ClientCertSerial": "01",
        }
    ],
    "PUT /v1/coordinate/update": [
        {"Node": "n1", "Coord": {"Vec": [0.1] * 8, "Error": 1.5, "Adjustment": 0.1, "Height": 0.1}}
    ],
    "PUT /v1/catalog/register": [
        {
            "ID": str(uuid.uuid4()), "Node": "ext", "Address": "10.0.0.9", "NodeMeta": {"k": "v"},
            "TaggedAddresses": {"lan": "10.0.0.9"}, "Datacenter": "dc1", "SkipNodeUpdate": False,
            "Service": {
                "ID": "db", "Service": "db", "Tags": ["a"], "Meta": {"k": "v"}, "Port": 80, "Address": "10.0.0.9",
                "Weights": {"Passing": 1, "Warning": 1}, "EnableTagOverride": True,
            },
            "Check": {
                "CheckID": "c", "Name": "c", "Status": "passing", "Notes": "n", "Output": "o", "ServiceID": "db",
                "Definition": {"HTTP": "http://10.0.0.9/", "Interval": "10s", "TLSSkipVerify": True},
            },
        }
    ],
    "PUT /v1/catalog/deregister": [{"Node": "ext", "Datacenter": "dc1", "ServiceID": "db"}],
    "PUT /v1/session/create": [
        {"Name": "s", "Node": "n1", "NodeChecks": ["serfHealth"], "LockDelay": "1s", "TTL": "10s"}
    ],
    "PUT /v1/txn": [[{"KV": KV}], [{"Node": {"Verb": "set", "Node": {"Node": "ext", "Address": "10.0.0.9"}}}]],
    "PUT /v1/internal/ui/enforcement-scope": [[{"Object": "mesh/mesh", "Before": {}, "After": {}}]],
    "PUT /v1/mesh/verdicts": [{"Pairs": [["a", "b"]], "Intentions": [INTENTION | {"Action": "allow"}], "Delete": []}],
    "PUT /v1/mesh/simulate": [{"Intentions": [INTENTION | {"Action": "allow"}], "Delete": [], "Default": "deny"}],
    "PUT /v1/batch": [
        [
            {"Verb": "set", "KV": {"Key": "k", "Value": "dg==", "Flags": 1}, "Index": 0},
            {"Intention": INTENTION | {"Permissions": [PERMISSION]}},
            {"ConfigEntry": {"Kind": "service-defaults", "Name": "b", "Protocol": "http"}},
        ],
        [
            {"Policy": {"Name": "p", "Description": "d", "Rules": "", "Datacenters": ["dc1"]}},
            {"Role": {"Name": "r", "Policies": [{"Name": "p"}], "ServiceIdentities": [{"ServiceName": "web"}]}},
        ],
    ],
    "PUT /v1/acl/policy": [{"Name": "p", "Description": "d", "Rules": "", "Datacenters": ["dc1"]}],
    "PUT /v1/acl/role": [
        {
            "Name": "r", "Description": "d", "Policies": [{"Name": "global-management"}],
            "ServiceIdentities": [{"ServiceName": "web"}],
            "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
            "TemplatedPolicies": [{"TemplateName": "builtin/node", "TemplateVariables": {"name": "n"}}],
        }
    ],
    "PUT /v1/acl/token": [
        {"Description": "d", "Policies": [{"Name": "global-management"}], "Local": True, "ExpirationTTL": "1h"}
    ],
    "PUT /v1/acl/auth-method": [METHOD | {"MaxTokenTTL": "1h", "DisplayName": "M", "TokenLocality": "local"}],
    "PUT /v1/acl/binding-rule": [
        {
            "AuthMethod": "m", "Description": "d", "Selector": "value.a == b", "BindType": "templated-policy",
            "BindName": "builtin/node", "BindVars": {"Name": "${value.a}"},
        }
    ],
    "PUT /v1/internal/kubernetes/services": [{"Cluster": "prod", "Services": [], "Removed": [["shop", "db"]]}],
    "PUT /v1/internal/service-cluster-ips": [
        {"Service": "web", "Cluster": "prod", "Routes": [{"Cluster": "prod", "Address": "192.0.2.8", "Port": 80}]}
    ],
    "PUT /v1/internal/service-virtual-ip": [{"Service": "web", "ManualVIPs": ["192.0.2.7"]}],
    "PUT /v1/agent/token/{id}": [{"Token": ""}],
    "POST /v1/query": [QUERY | {"Template": {"Type": "name_prefix_match", "Regexp": "^q", "RemoveEmptyTags": True}}],
    "PUT /v1/query/{id}": [QUERY],
}  # fmt: skip
"""For each endpoint bodies with all fields that it takes; the longest come last."""

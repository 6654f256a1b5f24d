"""A small mesh with an entry of each kind, and changes of each of their leaves that are meant to break its calls."""

import base64
import json
from collections.abc import Iterator, Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from msgspec import inspect

from node.api.desired_state.rows import parse_entry
from node.config.input.config_entries import stored_entry
from raftstate.model.proxy.settings import DECLARED, NUMBERS
from raftstate.model.rows.new_defaults import ALL_NAMES
from tests.support.gateways.ingress import certificate_for
from tests.support.traffic.entry_leaves import DURATION, ITEM, KEY, leaves_of
from tests.support.trust.provider import Signer

Entry = dict[str, Any]
PORTS = ("http", "https", "file", "tcp", "ingress", "external", "unused", "closed")
UNSET = object()
JWT = {"Providers": [{"Name": "login"}]}


class Site:
    """The entries. ``ports`` has those in `PORTS`. Every address is on this host."""

    def __init__(self, directory: Path, ports: Mapping[str, int]) -> None:
        self.ports = ports
        self.signer = Signer()
        self.certificate = certificate_for("127.0.0.1")
        self._other = certificate_for("other.example")
        self._directory = directory
        self._closed = f"127.0.0.1:{ports['closed']}"
        for name, made in ("own", self.certificate), ("other", self._other):
            (directory / f"{name}.pem").write_text(made.certificate)
            (directory / f"{name}.key").write_text(made.private_key)
        self.entries = self._entries()
        self._values = self._values_by_name()

    def _entries(self) -> list[Entry]:
        """In an order in which they can be written. The last one of each kind is changed."""
        ports = self.ports
        files = {"Certificate": str(self._directory / "own.pem"), "PrivateKey": str(self._directory / "own.key")}
        inline = {"Certificate": self.certificate.certificate, "PrivateKey": self.certificate.private_key}
        keys = {"Local": {"JWKS": base64.b64encode(json.dumps({"keys": [self.signer.jwk()]}).encode()).decode()}}
        acme = {"Hosts": ["acme.example"], "TermsAgreed": True, "Directory": f"https://{self._closed}/directory"}
        subsets = {f"v{n}": {"Filter": f'Service.Proxy.DestinationServiceID == "api-{n}"'} for n in (1, 2)}
        external = {"Addresses": ["127.0.0.1"], "Port": ports["external"]}
        listeners = [
            {"Name": "https", "Port": ports["https"], "TLS": _certificates("inline-certificate")},
            {"Name": "http", "Port": ports["http"]},
            {"Name": "file", "Port": ports["file"], "TLS": _certificates("file-system-certificate")},
            {"Name": "tcp", "Port": ports["tcp"], "Protocol": "tcp"},
        ]
        rules = [
            _rule("/orders/", "api"),
            _rule("/me", "api", JWT=JWT),
            _rule("/plain", "plain"),
            _rule("/marker", "marker"),
        ]
        ingress = [{"Name": "api", "Hosts": ["api.example"]}, {"Name": "marker", "Hosts": ["marker.example"]}]
        permissions = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
        sources = [{"Name": "web", "Permissions": permissions}, {"Name": "*", "Action": "allow"}]
        rows: list[tuple[str, str, Entry]] = [
            ("proxy-defaults", "global", {"Meta": {"lictor-intentions": "record"}}),
            ("mesh", "mesh", {"DrainTimeout": "1m"}),
            ("service-defaults", "marker", {"Protocol": "http"}),
            ("service-defaults", "other", {"Protocol": "http"}),
            ("service-defaults", "missing", {"Protocol": "http"}),
            ("service-defaults", "external", {"Protocol": "http", "Destination": external}),
            ("service-defaults", "plain", {}),
            ("service-defaults", "db", {}),
            (
                "service-defaults",
                "web",
                {"UpstreamConfig": {"Overrides": [{"Name": "api", "ConnectTimeoutMs": 6000}]}},
            ),
            ("service-defaults", "api", {"Protocol": "http", "LocalRequestTimeoutMs": 30_000}),
            ("service-resolver", "api", {"Subsets": subsets, "DefaultSubset": "v1", "RequestTimeout": "30s"}),
            ("service-splitter", "api", {"Splits": [{"Weight": 100, "ServiceSubset": "v1"}, {"Weight": 0}]}),
            ("service-router", "api", {"Routes": [{"Match": {"HTTP": {"PathPrefix": "/orders/"}}}]}),
            ("jwt-provider", "login", {"JSONWebKeySet": keys, "Issuer": "login", "Audiences": ["shop"]}),
            ("inline-certificate", "site", inline),
            ("file-system-certificate", "site", files),
            ("acme-certificate", "unused", acme),
            ("api-gateway", "edge", {"Listeners": listeners}),
            ("http-route", "site", {"Parents": [{"Name": "edge"}], "Rules": rules}),
            ("tcp-route", "db", {"Parents": [{"Name": "edge", "SectionName": "tcp"}], "Services": [{"Name": "db"}]}),
            (
                "ingress-gateway",
                "door",
                {"Listeners": [{"Port": ports["ingress"], "Protocol": "http", "Services": ingress}]},
            ),
            ("terminating-gateway", "egress", {"Services": [{"Name": "external"}]}),
            ("exported-services", "default", {"Services": [{"Name": "api", "Consumers": [{"Peer": "partner"}]}]}),
            ("request-limits", "api", {"Limits": [{"RequestsPerSecond": 100_000}]}),
            ("request-tests", "api", {"Until": "2h", "Faults": [{"Status": 500, "Callers": ["nobody"]}]}),
            ("service-intentions", "api", {"Sources": sources}),
        ]
        return [_as_stored({"Kind": kind, "Name": name, **fields}) for kind, name, fields in rows]

    def _values_by_name(self) -> dict[str, list[Any]]:
        """Return the values of the leaves for which those of their type are invalid, or too mild."""
        other = self._other
        files = [str(self._directory / name) for name in ("other.pem", "other.key", "missing")]
        services = ["other", "missing", "db"]
        limits = [{"MaxConcurrentRequests": 1}, {"MaxConnections": 50_000}]
        authz = {"Config": {"GrpcService": {"Target": {"URI": self._closed}}}}
        config = [{key: 1 if key in NUMBERS else "x"} for key in DECLARED]
        config += [{"protocol": name} for name in ("tcp", "http", "grpc")]
        config += [{key: "{}"} for key in DECLARED if key.endswith("_json")]
        config += [{key: 10**6} for key in NUMBERS]
        by_names: dict[str, list[Any]] = {
            "Service": services,
            "Name": [*services, "login", "site", "x-a", "api"],
            "Callers": [["web"], ["nobody", "x"]],
            "Protocol": ["tcp", "http", "http2", "grpc"],
            "Port": [self.ports["unused"], "admin"],
            "ServiceSubset DefaultSubset": ["v1", "v2"],
            "Filter": ['Service.Proxy.DestinationServiceID == "api-3"'],
            "Datacenter Peer": ["far"],
            "Datacenters": [["far"]],
            "SectionName": ["http"],
            "Weight": [0, 1, 100],
            "PathExact PathPrefix PathRegex PrefixRewrite ReplaceFullPath ReplacePrefixMatch": ["/orders/7", "/x"],
            "Path": ["/x", ["role"], files[2]],
            "Value": ["/x", "/orders/7", "/"],
            "Match": ["exact", "prefix", "regex"],
            "Methods AllowMethods": [["GET"], ["PUT"]],
            "Method": ["PUT"],
            "Status": [503],
            "StatusCode": [302],
            "RetryOn": [["5xx"]],
            "RetryOnStatusCodes": [[200], [503]],
            "Percent": [50, 100],
            "Action": ["deny", "allow", "reset"],
            "Remove CopyHeaders AllowHeaders ExposeHeaders": [["x-key"], ["authorization"], ["content-type"]],
            "Hostname SNI": ["other.example"],
            "Hosts Hostnames": [["other.example"]],
            "AllowOrigins": [["https://a.example"]],
            "Allow Deny TrustedProxies": [["127.0.0.0/8"], ["10.0.0.0/8"]],
            "ContentTypes": [["text/plain"]],
            "Kind": ["api-gateway", "file-system-certificate"],
            "Scheme": ["https"],
            "SignInURL": ["/login"],
            "Type": ["ReplaceFullPath", "ReplacePrefixMatch", "stderr", "consul"],
            "Send": ["v1", "v2"],
            "MinVersion MaxVersion TLSMinVersion TLSMaxVersion": ["TLSv1_2", "TLSv1_3"],
            "ALPN": [["h2"]],
            "CipherSuites": [["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]],
            "ECDHCurves": [["P-256"]],
            "CACert DirectoryCACert InlineString": [other.certificate],
            "Certificate": [other.certificate, files[0]],
            "InlineBytes": [base64.b64encode(other.certificate.encode()).decode()],
            "PrivateKey": [other.private_key, files[1]],
            "CAFile CertFile KeyFile Filename": files,
            "JWKS": [base64.b64encode(json.dumps({"keys": [Signer().jwk()]}).encode()).decode()],
            "URI Directory": [f"https://{self._closed}/x"],
            "Server": [self._closed],
            "DiscoveryType": ["STRICT_DNS"],
            "Mode": ["transparent", "direct", "passthrough"],
            "MutualTLSMode": ["strict", "permissive"],
            "CallerAddress": ["remote", "loopback"],
            "BalanceInboundConnections BalanceOutboundConnections": ["exact_balance"],
            "MeshGateway": [{"Mode": "local"}],
            "TransparentProxy": [{"DialedDirectly": True}],
            "Config": config,
            "Expose": [{"Checks": True}],
            "Destination": [{"Addresses": ["127.0.0.1"], "Port": self.ports["closed"]}],
            "RateLimits": [{"InstanceLevel": {"RequestsPerSecond": 1}}],
            "Limits Defaults": limits,
            "TLS": [{"Enabled": True}],
            "EnvoyExtensions": [[{"Name": "builtin/ext-authz", "Arguments": authz}]],
            "PassiveHealthCheck": [{"MaxFailures": 1}],
            "FailoverPolicy Policy": [{"Mode": "sequential"}, "random", "ring_hash", "least_request"],
            "PrioritizeByLocality": [{"Mode": "failover"}, {"Mode": "none"}],
            "JSONFormat": ['{"a": "b"}'],
            "Field": ["header", "cookie"],
            "Per": ["caller", "client"],
            "Until": ["1h", "3h"],
            "MaxRequestHeadersKb": [1, 96],
            "PathWithEscapedSlashesAction HeadersWithUnderscoresAction": ["REJECT_REQUEST"],
            "Email": ["a@acme.example"],
            "KeyType": ["rsa2048", "rsa", "RSA2048"],
            "Challenge": ["http-01", "tls-alpn-01"],
            "Algorithm": ["hmac-sha512"],
            "HMACKey Secret": ["c2VjcmV0c2VjcmV0"],
            "MinimumRingSize MaximumRingSize": [1024, 2048],
            "ChoiceCount": [3],
        }
        return {name: values for names, values in by_names.items() for name in names.split()}

    def _objects(self) -> dict[str, list[Entry]]:
        """Return by their field what a new object needs, besides the changed leaf, to be valid."""
        remote = {"URI": f"https://{self._closed}/keys"}
        secret = "c2VjcmV0c2VjcmV0"
        signed = {"Server": self._closed, "KeyName": "a", "Secret": secret}
        condition = [{"Name": "x-a"}, {"Name": "x-a", "Exact": "a"}, {"Name": "x-a", "Match": "exact", "Value": "a"}]
        return {
            "Header QueryParam Headers Query Cookie": condition,
            "JWT": [JWT],
            "Providers": [{"Name": "login"}],
            "VerifyClaims": [{"Path": ["role"], "Value": "a"}],
            "ClaimHeaders": [{"Name": "x-a", "Path": ["sub"]}],
            "ForwardAuth Mirrors Redirect Failover Targets": [{"Service": "other"}],
            "CORS": [{"AllowOrigins": ["https://a.example"]}],
            "RequestMirror": [{"BackendRef": {"Name": "other"}}],
            "Fraction": [{"Numerator": 1, "Denominator": 2}],
            "Path": [{"Type": "ReplaceFullPath", "ReplaceFullPath": "/x"}, {"Type": "ReplacePrefixMatch"}],
            "Connections": [{"Action": "reset"}],
            "Ports": [{"Name": "admin"}],
            "Overrides": [{"Name": "api"}],
            "Remote": [remote],
            "ClientValidation": [{"CACert": self._other.certificate}],
            "LoadBalancer": [{"Policy": "ring_hash"}, {"Policy": "least_request"}],
            "HashPolicies": [{"Field": "cookie", "FieldValue": "a"}],
            "ExternalAccount": [{"KeyID": "a", "HMACKey": secret}],
            "DNS": [{"RFC2136": signed}],
            "RFC2136": [signed],
            "Forwarding": [{"HeaderName": "x-jwt"}],
        }

    def changes(self, entry: Entry) -> Iterator[tuple[tuple[str, ...], Entry]]:
        """Yield each leaf of an entry with each valid entry that has another value there, or none."""
        objects = {name: items for names, items in self._objects().items() for name in names.split()}
        for path, info in leaves_of(entry["Kind"]).items():
            values = self._values.get(path[-1]) or _values_of(info)
            for value in [*values, *([] if path == ("Directory",) else [UNSET])]:  # its default is a public CA
                found = (_as_stored_if_valid(item) for item in _with_leaf(entry, path, value, objects))
                if (changed := next(filter(None, found), None)) and changed != entry:
                    yield path, changed
        if entry["Kind"] == "service-splitter":  # the weights must add up
            for other in {"ServiceSubset": "v2"}, {"Service": "other"}, {"Service": "missing"}:
                yield ("Splits", ITEM, "Weight"), entry | {"Splits": [{"Weight": 10}, {"Weight": 90, **other}]}


_ALTERNATIVES = (
    ("PathExact", "PathPrefix", "PathRegex"), ("Local", "Remote"), ("JWKS", "Filename"), ("Action", "Permissions"),
    ("Subsets", "DefaultSubset", "RequestTimeout", "Redirect"),
)  # fmt: skip
"""Fields that exclude each other."""
_COMPANIONS: dict[str, Entry] = {
    "CertFile": {"KeyFile": "/missing"},
    "KeyFile": {"CertFile": "/missing"},
    "Header": {"Per": "header"},
    "Claim": {"Per": "claim"},
    "Path": {"Type": "file"},
    "Mode": {"Certificates": []},
    "DNS": {"Challenge": "dns-01"},
    "Filters": {"Services": []},
    "TLS": {"Protocol": "tcp"},
    "ProxyProtocol": {"Protocol": "tcp", "TrustedProxies": ["127.0.0.1/32"]},
}
"""By field: what its object may need besides."""
_NEW_KEYS = {"Failover": "*", "NewDefaults": next(iter(ALL_NAMES))}


def _with_leaf(
    value: Any, path: tuple[str, ...], leaf: Any, objects: Mapping[str, list[Entry]], name: str = ""
) -> Iterator[Any]:
    """Yield a value with a leaf set, in several ways, of which one should be valid."""
    if not path:
        yield leaf
    elif path[0] == ITEM:
        first, *others = value or [None]
        yield from ([item, *others] for item in _with_leaf(first, path[1:], leaf, objects, name))
    elif value is not None or leaf is not UNSET:
        is_map = path[0] == KEY
        key = next(iter(value or ()), _NEW_KEYS.get(name, "x-a")) if is_map else path[0]
        for base in [value] if value is not None else [{}, *([] if is_map else objects.get(name, ()))]:
            excluded = {other for group in _ALTERNATIVES if key in group for other in group} - {key}
            alone = {field: item for field, item in base.items() if field not in excluded}
            for item in _with_leaf(base.get(key), path[1:], leaf, objects, name if is_map else key):
                for fields in base, alone, base | _COMPANIONS.get(key, {}):
                    yield {field: part for field, part in (fields | {key: item}).items() if part is not UNSET}


def _values_of(info: inspect.Type) -> list[Any]:
    if info == DURATION:
        return ["1us", "2m"]
    match info:
        case inspect.BoolType():
            return [True, False]
        case inspect.IntType() | inspect.FloatType():
            return [0, 1, 10**6]
        case inspect.VarTupleType():
            return [["x"]]
    return ["x"]


def _as_stored(entry: Entry) -> Entry:
    kind, name, fields = stored_entry(deepcopy(entry))
    return json.loads(json.dumps({"Kind": kind, "Name": name, **fields}))


def _as_stored_if_valid(entry: Entry) -> Entry | None:
    try:
        parse_entry(entry)
        return _as_stored(entry)
    except ValueError:
        return None


def _certificates(kind: str) -> Entry:
    return {"Certificates": [{"Kind": kind, "Name": "site"}]}


def _rule(prefix: str, service: str, **filters: Any) -> Entry:
    matches = [{"Path": {"Match": "prefix", "Value": prefix}}]
    return {"Matches": matches, "Services": [{"Name": service}], **({"Filters": filters} if filters else {})}

"""Which changes make a command wait, and for which proxies."""

from typing import Any

import pytest

from node.api.desired_state.narrowing import ACCESS_KINDS, GATEWAYS, NOTHING, Scope, of_change, of_services, union
from raftstate.entries import KINDS

ALLOW, DENY = {"Action": "allow"}, {"Action": "deny"}
JWT = {"Providers": [{"Name": "okta"}]}
AUDIT, ENFORCE = ({"Meta": {"lictor-intentions": mode}} for mode in ("audit", "enforce"))
DB, ALL = of_services("db"), of_services("*")
EVERY_PROXY = union((ALL, GATEWAYS))


def sources(**actions: str) -> dict[str, Any]:
    return {"Sources": [{"Name": name, "Action": action} for name, action in actions.items()]}


def exports(*peers: str) -> dict[str, Any]:
    return {"Services": [{"Name": "db", "Consumers": [{"Peer": peer} for peer in peers]}]}


def route(*rules: dict[str, Any]) -> dict[str, Any]:
    return {"Rules": [{"Services": [{"Name": "db"}]}, *rules]}


@pytest.mark.parametrize(
    ("kind", "name", "before", "after", "expected"),
    [
        ("intention", "web => db", None, ALLOW, NOTHING),
        ("intention", "web => db", DENY, ALLOW, NOTHING),
        ("intention", "web => db", DENY, None, NOTHING),
        ("intention", "web => db", None, DENY, DB),
        ("intention", "web => db", ALLOW, None, DB),
        ("intention", "web => db", ALLOW, ALLOW | {"Ports": ["admin"]}, DB),
        ("intention", "web => db", ALLOW, ALLOW | {"JWT": JWT}, DB),
        ("intention", "web => db", ALLOW, {"Permissions": [ALLOW]}, DB),
        ("intention", "peer:east/web/db", ALLOW, None, DB),
        ("intention", "peer:east/web => db", None, DENY, DB),
        ("intention", "web:web-1 => db", None, DENY, DB._replace(instances=frozenset({"web:web-1"}))),
        ("service-intentions", "db", sources(job="deny"), sources(job="deny", web="allow"), NOTHING),
        ("service-intentions", "db", sources(job="deny", web="allow"), sources(job="deny"), DB),
        ("service-intentions", "db", sources(web="allow"), sources(web="allow") | {"JWT": JWT}, DB),
        ("service-intentions", "db", sources() | {"JWT": JWT}, sources(web="allow") | {"JWT": JWT}, DB),
        ("service-intentions", "db", sources(web="allow") | {"JWT": JWT}, sources(web="allow"), NOTHING),
        ("service-defaults", "db", None, {"Kind": "service-defaults", "Name": "db", "Expose": {}}, NOTHING),
        ("service-defaults", "db", AUDIT, AUDIT | {"UpstreamConfig": {"Defaults": {}}}, NOTHING),
        ("service-defaults", "db", {}, {"MutualTLSMode": "permissive"}, NOTHING),
        ("service-defaults", "db", {"Protocol": "http"}, {"Protocol": "tcp"}, DB),
        ("service-defaults", "db", {"Protocol": "http"}, AUDIT, DB),
        ("service-defaults", "db", {}, {"FieldOfALaterRelease": 1}, DB),
        ("service-defaults", "db", None, AUDIT, NOTHING),
        ("service-defaults", "db", AUDIT, None, DB),
        ("service-defaults", "db", None, ENFORCE, DB),
        ("service-defaults", "db", {}, {"EnvoyExtensions": [{"Name": "builtin/ext-authz"}]}, DB),
        ("proxy-defaults", "global", {"MutualTLSMode": "permissive"}, {"MutualTLSMode": "strict"}, EVERY_PROXY),
        ("proxy-defaults", "global", None, {"Config": {"envoy_public_listener_json": "{}"}}, EVERY_PROXY),
        ("mesh", "mesh", None, {"DrainTimeout": "1m"}, NOTHING),
        ("mesh", "mesh", None, {"TLS": {"Incoming": {"TLSMinVersion": "TLSv1_3"}}}, EVERY_PROXY),
        ("exported-services", "default", exports("east"), exports("west", "east"), ALL),
        ("exported-services", "default", exports("east", "west"), exports("west"), ALL),
        ("http-route", "shop", None, route(), GATEWAYS),
        ("http-route", "shop", route(), route({"Filters": {"ForwardAuth": {"Service": "sso"}}}), GATEWAYS),
        ("ingress-gateway", "edge", {"Kind": "ingress-gateway", "Name": "edge"}, None, GATEWAYS),
        ("api-gateway", "edge", {"Listeners": []}, {"Listeners": [{"Hostname": "admin.example"}]}, GATEWAYS),
        ("terminating-gateway", "db", {"Services": [{"Name": "*"}]}, {"Services": [{"Name": "*"}, {}]}, DB),
        ("http-route", "shop", route(), route({"Filters": {"JWT": JWT}}), GATEWAYS),
        ("http-route", "shop", route(), None, GATEWAYS),
        ("jwt-provider", "okta", {"Issuer": "a"}, {"Issuer": "b"}, EVERY_PROXY),
        ("service-resolver", "db", {"ConnectTimeout": "1s"}, None, NOTHING),
        ("key", "a", {"Value": "1"}, None, NOTHING),
    ],
)
def test_a_change_waits_unless_it_cannot_narrow_access(
    kind: str, name: str, before: Any, after: Any, expected: Scope
) -> None:
    assert of_change(kind, name, before, after) == expected


def test_an_unknown_change_may_have_narrowed_anything_of_its_kind() -> None:
    assert of_change("service-intentions", "db", sources(web="allow"), sources(web="allow")) == DB
    assert of_change("service-defaults", "db", AUDIT, AUDIT) == DB
    assert of_change("key", "a", {"Value": "1"}, {"Value": "1"}) == NOTHING
    assert [of_change(kind, "*") for kind in ("intention", "service-defaults", "policy")] == [ALL, ALL, NOTHING]


def test_a_new_kind_of_entry_must_say_whether_it_decides_about_access() -> None:
    assert KINDS.keys() - ACCESS_KINDS == {
        "service-router", "service-splitter", "service-resolver", "request-limits", "request-tests",
        "inline-certificate", "file-system-certificate", "acme-certificate",
    }  # fmt: skip

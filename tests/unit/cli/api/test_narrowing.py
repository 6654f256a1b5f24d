"""Which changes make a command wait, and for which proxies."""

from typing import Any

import pytest

from cli.api.narrowing import GATEWAYS, NOTHING, Scope, of_any, of_change, of_services, of_unknown_change, union

ALLOW, DENY = {"Action": "allow"}, {"Action": "deny"}
JWT = {"Providers": [{"Name": "okta"}]}
AUDIT, ENFORCE = ({"Meta": {"lictor-intentions": mode}} for mode in ("audit", "enforce"))
DB, ALL = of_services("db"), of_services("*")


def sources(**actions: str) -> dict[str, Any]:
    return {"Sources": [{"Name": name, "Action": action} for name, action in actions.items()]}


def exports(*peers: str) -> dict[str, Any]:
    return {"Services": [{"Name": "db", "Consumers": [{"Peer": peer} for peer in peers]}]}


def route(*rules: dict[str, Any], weight: int = 1) -> dict[str, Any]:
    return {"Rules": [{"Services": [{"Name": "db", "Weight": weight}]}, *rules]}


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
        ("intention", "peer:east/web => db", None, DENY, DB),
        ("intention", "web:web-1 => db", None, DENY, DB._replace(instances=frozenset({"web:web-1"}))),
        ("service-intentions", "db", sources(job="deny"), sources(job="deny", web="allow"), NOTHING),
        ("service-intentions", "db", sources(job="deny", web="allow"), sources(job="deny"), DB),
        ("service-intentions", "db", sources(web="allow"), sources(web="allow") | {"JWT": JWT}, DB),
        ("service-defaults", "db", None, {"Protocol": "http"}, NOTHING),
        ("service-defaults", "db", None, AUDIT, NOTHING),
        ("service-defaults", "db", AUDIT, None, DB),
        ("service-defaults", "db", None, ENFORCE, DB),
        ("service-defaults", "db", {}, {"EnvoyExtensions": [{"Name": "builtin/ext-authz"}]}, DB),
        ("proxy-defaults", "global", {"MutualTLSMode": "permissive"}, {"MutualTLSMode": "strict"}, ALL),
        ("exported-services", "default", exports("east"), exports("west", "east"), NOTHING),
        ("exported-services", "default", exports("east", "west"), exports("west"), ALL),
        ("http-route", "shop", None, route(), NOTHING),
        ("http-route", "shop", route(), route({"Matches": []}, weight=2), NOTHING),
        ("http-route", "shop", route(), route({"Filters": {"JWT": JWT}}), GATEWAYS),
        ("http-route", "shop", route(), None, GATEWAYS),
        ("jwt-provider", "okta", {"Issuer": "a"}, {"Issuer": "b"}, union((ALL, GATEWAYS))),
        ("service-resolver", "db", {"ConnectTimeout": "1s"}, None, NOTHING),
        ("key", "a", {"Value": "1"}, None, NOTHING),
    ],
)
def test_only_a_change_that_narrows_access_has_a_scope(
    kind: str, name: str, before: Any, after: Any, expected: Scope
) -> None:
    assert of_change(kind, name, before, after) == expected


def test_an_unknown_change_may_have_narrowed_anything_of_its_kind() -> None:
    assert of_unknown_change("service-intentions", "db", sources(web="allow")) == DB
    assert of_unknown_change("key", "a", {"Value": "1"}) == NOTHING
    assert [of_any(kind) for kind in ("intention", "service-defaults", "policy")] == [ALL, ALL, NOTHING]

"""A write needs the same permissions through every endpoint that can make it."""

import base64
import random
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.api.acl import ROOT, guarded, token_with
from tests.support.api.http_api import Node

Way = tuple[str, str, Any]
"""Method, path and JSON body."""
NODE = {"Node": "n1", "Address": "127.0.0.1", "SkipNodeUpdate": True}
VALUE = base64.b64encode(b"v").decode()


def proxy(id: str, **more: Any) -> dict[str, Any]:
    destination = {"DestinationServiceName": "bank", "DestinationServiceID": "bank"}
    return {"Kind": "connect-proxy", "ID": id, "Port": 1, "Proxy": destination, **more}


def entry(kind: str, **fields: Any) -> list[Way]:
    body = {"Kind": kind, "Name": "web", **fields}
    return [("PUT", "/v1/config", body), ("PUT", "/v1/batch", [{"ConfigEntry": body}])]


def txn(kind: str, verb: str, **fields: Any) -> Way:
    return "PUT", "/v1/txn", [{kind: {"Verb": verb, **fields}}]


ALLOW = {"SourceName": "web", "DestinationName": "bank", "Action": "allow"}
SERVICES, EVERYTHING = ("service web", "service bank"), ("node n1", "node ext", "service web", "service bank")
FACTS: dict[str, tuple[tuple[str, ...], list[Way]]] = {
    "an instance": (EVERYTHING, [
        ("PUT", "/v1/agent/service/register", {"ID": "b1", "Name": "bank"}),
        ("PUT", "/v1/catalog/register", {**NODE, "Service": {"ID": "b2", "Service": "bank"}}),
        txn("Service", "set", Node="n1", Service={"ID": "b3", "Service": "bank"}),
    ]),
    "a proxy of another service": (EVERYTHING, [
        ("PUT", "/v1/agent/service/register", proxy("p1", Name="web")),
        ("PUT", "/v1/agent/service/register",
         {"ID": "b4", "Name": "bank", "Connect": {"SidecarService": {"Name": "web"}}}),
        ("POST", "/v1/agent/connect/proxy/p2/stream", proxy("p2", Name="web")),
        ("PUT", "/v1/catalog/register", {**NODE, "Service": proxy("p3", Service="web")}),
        txn("Service", "set", Node="n1", Service=proxy("p4", Service="web")),
        txn("Service", "cas", Node="n1", Service=proxy("p5", Service="web", ModifyIndex=0)),
    ]),
    "an instance in place of another": (EVERYTHING, [
        ("PUT", "/v1/agent/service/register", {"ID": "bank", "Name": "web"}),
        ("PUT", "/v1/catalog/register", {**NODE, "Service": {"ID": "bank", "Service": "web"}}),
        txn("Service", "set", Node="n1", Service={"ID": "bank", "Service": "web"}),
    ]),
    "a check of an instance": (EVERYTHING, [
        ("PUT", "/v1/agent/check/register", {"Name": "c1", "TTL": "1h", "ServiceID": "bank"}),
        ("PUT", "/v1/catalog/register", {**NODE, "Check": {"Name": "c2", "ServiceID": "bank"}}),
        txn("Check", "set", Check={"Node": "n1", "CheckID": "c3", "Name": "c3", "ServiceID": "bank"}),
        ("PUT", "/v1/agent/service/maintenance/bank?enable=true", None),
    ]),
    "a check in place of another's": (EVERYTHING, [
        ("PUT", "/v1/agent/service/register",
         {"ID": "w1", "Name": "web", "Check": {"CheckID": "theirs", "TTL": "1h"}}),
        ("PUT", "/v1/agent/check/register", {"CheckID": "theirs", "Name": "c", "TTL": "1h", "ServiceID": "web"}),
        ("PUT", "/v1/catalog/register", {**NODE, "Check": {"CheckID": "theirs", "Name": "c", "ServiceID": "web"}}),
        txn("Check", "set", Check={"Node": "n1", "CheckID": "theirs", "Name": "c", "ServiceID": "web"}),
    ]),
    "a check of a node": (EVERYTHING, [
        ("PUT", "/v1/agent/check/register", {"Name": "n1", "TTL": "1h"}),
        ("PUT", "/v1/catalog/register", {**NODE, "Check": {"Name": "n2"}}),
        txn("Check", "set", Check={"Node": "n1", "CheckID": "n3", "Name": "n3"}),
        ("PUT", "/v1/agent/maintenance?enable=true", None),
    ]),
    "the end of an instance": (EVERYTHING, [
        ("PUT", "/v1/catalog/deregister", {"Node": "ext", "ServiceID": "bank"}),
        txn("Service", "delete", Node="ext", Service={"ID": "bank", "Service": "bank"}),
        txn("Service", "delete", Node="ext", Service={"ID": "bank"}),
    ]),
    "a node": (EVERYTHING, [
        ("PUT", "/v1/catalog/register", {"Node": "ext", "Address": "10.0.0.{n}"}),
        txn("Node", "set", Node={"Node": "ext", "Address": "10.0.1.{n}"}),
    ]),
    "a key": (("key a/", "key a/b", "key_prefix a/"), [
        ("PUT", "/v1/kv/a/b", "v"),
        ("PUT", "/v1/kv/a/b?cas=0", "v"),
        ("DELETE", "/v1/kv/a/b", None),
        txn("KV", "set", Key="a/b", Value=VALUE),
        txn("KV", "delete", Key="a/b"),
        ("PUT", "/v1/batch", [{"KV": {"Key": "a/b", "Value": VALUE}}]),
    ]),
    "the end of a tree of keys": (("key a/b", "key_prefix a/"), [
        ("DELETE", "/v1/kv/a/?recurse", None),
        txn("KV", "delete-tree", Key="a/"),
    ]),
    "an intention": (("service web", "service bank", "intentions web", "intentions bank"), [
        ("PUT", "/v1/connect/intentions/exact?source=web&destination=bank", {"Action": "allow"}),
        ("PUT", "/v1/batch", [{"Intention": ALLOW}]),
        ("PUT", "/v1/config", {"Kind": "service-intentions", "Name": "bank",
                               "Sources": [{"Name": "web", "Action": "allow"}]}),
        ("DELETE", "/v1/connect/intentions/exact?source=web&destination=bank", None),
    ]),
    "a redirect": (SERVICES, [
        *entry("service-resolver", Redirect={"Service": "bank"}),
        *entry("service-resolver", redirect={"service": "bank"}),
        *entry("service-resolver", Failover={"*": {"Service": "bank"}}),
        *entry("service-resolver", Failover={"*": {"Targets": [{"Service": "web"}, {"Service": "bank"}]}}),
        *entry("service-splitter", Splits=[{"Weight": 50}, {"Weight": 50, "Service": "bank"}]),
        *entry("service-router", Routes=[{"Destination": {"Service": "bank"}}]),
    ]),
    "a service's own settings": (SERVICES, [
        *entry("service-defaults", Protocol="http"),
        *entry("service-resolver", ConnectTimeout="3s"),
        *entry("service-resolver", Redirect={"Service": "web", "ServiceSubset": ""} | {"Datacenter": "dc1"}),
        ("DELETE", "/v1/config/service-resolver/web", None),
        ("PUT", "/v1/batch", [{"Verb": "delete", "ConfigEntry": {"Kind": "service-resolver", "Name": "web"}}]),
    ]),
}  # fmt: skip
"""By what a write comes to: the rules that may bear on it, and the ways to write it."""

CONSUMING = ("an instance in place of another", "a check in place of another's", "the end of an instance")
"""Writes after which there is nothing left for the next."""


def rules(rng: random.Random, bearing: tuple[str, ...], accesses: tuple[str, ...]) -> str:
    """Return a policy that says something of some of these names."""
    said: dict[str, dict[str, str]] = {}
    for name in bearing:
        if access := rng.choice(accesses):
            kind, _, of = name.partition(" ")
            block = f'service "{of}"' if kind == "intentions" else f'{kind} "{of}"'
            said.setdefault(block, {})["intentions" if kind == "intentions" else "policy"] = access
    return "\n".join(
        f"{block} {{ " + " ".join(f'{field} = "{access}"' for field, access in fields.items()) + " }"
        for block, fields in said.items()
    )


async def refusal(node: Node, way: Way, token: str, number: int = 0) -> str:
    """Return why a write is refused for want of a permission, or an empty text."""
    method, path, body = way
    if isinstance(body, dict) and "Address" in body:
        body = body | {"Address": body["Address"].replace("{n}", str(number))}
    data = {"data": body} if isinstance(body, str) else {"json": body}
    timeout = aiohttp.ClientTimeout(total=30)
    async with node.http.request(
        method, node.url + path, headers={"X-Consul-Token": token}, timeout=timeout, **data
    ) as answer:
        if answer.status == 200:
            return ""  # of a stream only the head is awaited
        text = await answer.text()
    hidden = answer.status == 404 and text.startswith("Unknown")  # what a token may not read is not there for it
    assert hidden or "ermission denied" in text, (answer.status, text, way)
    return text


async def prepare(node: Node) -> None:
    """Have what the writes change."""
    protocol = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
    instance = {"ID": "bank", "Service": "bank"}
    for way in (
        ("PUT", "/v1/config", protocol),
        ("PUT", "/v1/agent/service/register", {"ID": "web", "Name": "web"}),
        (
            "PUT",
            "/v1/agent/service/register",
            {"ID": "bank", "Name": "bank", "Check": {"CheckID": "theirs", "TTL": "1h"}},
        ),
        ("PUT", "/v1/catalog/register", {"Node": "ext", "Address": "10.0.0.1", "Service": instance}),
    ):
        assert not await refusal(node, way, ROOT)


@pytest.mark.parametrize("fact", FACTS)
async def test_a_write_denied_by_one_endpoint_is_denied_by_all(tmp_path: Path, fact: str) -> None:
    bearing, ways = FACTS[fact]
    rng = random.Random(fact)
    async with guarded(tmp_path) as node:
        changed = True
        for number in range(12):
            policy = rules(rng, bearing, ("write",) if number == 0 else ("", "deny", "read", "write"))
            token = await token_with(node.backend, policy)
            refused = {}
            for way in ways:
                if changed:
                    await prepare(node)
                refused[str(way)] = await refusal(node, way, token, number + 2)
                changed = not refused[str(way)] and fact in CONSUMING
            assert len(set(map(bool, refused.values()))) == 1, (policy, refused)
            assert number or not any(refused.values()), "whoever may write everything is refused"

"""Filtered reads with a token that changes during the wait, from this datacenter and from another."""

import asyncio
from itertools import product
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from node.backend.acl.agent_calls import COORDINATES, EVENTS
from node.backend.acl.queries import QUERIES, check_declared
from node.backend.acl.readable import can_read_imports
from node.backend.acl.reading import FilteredBackend, Reader
from node.backend.acl.tokens import Principal, TokenResolver, hash_secret, principal_of
from node.backend.interface import QueryResult
from node.backend.protocol.wire import QueryRequest
from node.errors import Refused
from node.multicluster.federation.access import RemoteAccess
from raftstate.acl import DENY, BadRules, BadTemplate, parse_rules, rules_of
from raftstate.acl.rules import RULES_MAX
from raftstate.model.rows.acl import Grants
from raftstate.model.rows.kv import AUDIT_LOG_KEY, INTERNAL_PREFIX
from raftstate.state import commands as c
from tests.support.api.acl import token_with
from tests.support.api.local_backend import LocalBackend
from tests.support.timing.virtual_time import in_virtual_time


def rules(text: str) -> str:
    """Expand words such as ``key:a`` to read access for that prefix."""
    return "\n".join('{}_prefix "{}" {{ policy = "read" }}'.format(*word.split(":")) for word in text.split())


def token(text: str) -> Principal:
    return principal_of(Grants("id", rules=(rules(text),)), DENY)


def changing(before: str, after: str) -> Reader:
    return Reader(token(before), lambda: asyncio.sleep(0, token(after)))


async def with_keys(*keys: str) -> LocalBackend:
    backend = LocalBackend()
    for key in keys:
        (await backend.apply(c.KVSet(key, b'{"Name": "deploy"}'))).unwrap()
    return backend


@pytest.mark.parametrize("before", ["key:", "key:b"])
@in_virtual_time
async def test_a_blocking_query_waits_once_and_then_has_the_newest_permissions(before: str) -> None:
    backend = await with_keys("a", "b")
    loop = asyncio.get_running_loop()
    for after, keys in (("key:a", ["a"]), ("key:a key:b", ["a", "b"])):
        began_at = loop.time()
        reads = FilteredBackend(backend, changing(before, after))
        result = await reads.query("kv.keys", {"prefix": ""}, min_index=3, wait_s=10)
        assert (result.value, result.filtered, loop.time() - began_at) == (
            keys,
            len(keys) < 2,
            pytest.approx(10, abs=0.5),
        )
    reader = changing(before, "")
    await FilteredBackend(backend, reader).wait_for_change("kv.keys", {"prefix": ""}, 3, 10)
    assert (reader.can_read("key", "b"), loop.time() - began_at) == (False, pytest.approx(20, abs=0.5))


async def test_a_result_counts_as_filtered_only_if_something_was_removed() -> None:
    reader = changing("key:a node:a service:a", "")
    for name, value, visible in (
        ("kv.get", None, None),
        ("kv.get", {"Key": "a"}, {"Key": "a"}),
        ("kv.get", {"Key": "b"}, None),
        ("catalog.services", {"a": []}, {"a": []}),
        ("catalog.services", {"a": [], "b": []}, {"a": []}),
        ("connect.revocations", [{"Kind": "service", "Value": "a"}], [{"Kind": "service", "Value": "a"}]),
        ("connect.revocations", [{"Kind": "serial", "Value": "a"}, {"Kind": "instance", "Service": "b"}], []),
    ):
        assert await reader.filter_result(name, {}, value) == (visible, visible != value)


async def test_keys_are_grouped_after_filtering_and_across_batches() -> None:
    keys = ["a/1", "b/1", *(f"c/{number}" for number in range(3000)), "d/1", "e/1"]
    backend = SimpleNamespace(query=AsyncMock(return_value=QueryResult(1, True, 0, keys, "default", 1)))
    reads = FilteredBackend(backend, changing("key:a key:b key:c key:d", ""))
    assert (await reads.query("kv.keys", {"prefix": "", "separator": "/"})).value == ["a/", "b/", "c/", "d/"]


def test_imports_need_the_whole_catalog_or_write_access_to_a_service() -> None:
    writer = principal_of(Grants("id", rules=('service "a" { policy = "write" }',)), DENY)
    principals = (writer, token("service: node:"), token("service:"), token("node:"))
    assert [can_read_imports(item.authorizer) for item in principals] == [True, True, False, False]


async def test_another_datacenter_reads_events_and_coordinates_by_their_own_permissions() -> None:
    backend = await with_keys(EVENTS + "1", COORDINATES + "a")
    access = RemoteAccess(
        SimpleNamespace(backend=backend, tokens=TokenResolver(backend), config=Mock(acl_key_list_policy=True))
    )
    needed = {EVENTS: "event:deploy", COORDINATES: "node:a"}
    for prefix, granted in product(needed, ("key:", *needed.values())):
        result = await access.query(
            QueryRequest("kv.list", {"prefix": prefix}, token="guest"), "default", token(granted)
        )
        assert (len(result.raw), result.filtered) == ((1, False) if granted == needed[prefix] else (0, True))
    for secret, grants in (("guest", "guest"), (await token_with(backend, ""), "stored")):
        request = QueryRequest("acl.resolve", {"secret_hash": hash_secret(secret)}, token=secret)
        result = await access.query(request, "default", token("node:"))
        assert (result.raw == token("node:").grants, result.filtered) == (grants == "guest", False)


async def test_another_datacenter_reads_stored_secrets_only_with_the_permission_for_a_snapshot() -> None:
    backend = await with_keys(AUDIT_LOG_KEY)
    access = RemoteAccess(
        SimpleNamespace(backend=backend, tokens=TokenResolver(backend), config=Mock(acl_key_list_policy=False))
    )
    reader, writer = (
        principal_of(Grants("id", rules=(rules("key:"), f'acl = "{level}"')), DENY) for level in ("read", "write")
    )
    for name, params in (("kv.get", {"key": AUDIT_LOG_KEY}), ("kv.list", {"prefix": INTERNAL_PREFIX})):
        request = QueryRequest(name, params, token="guest")
        assert (await access.query(request, "default", writer)).raw
        with pytest.raises(Refused, match="acl:write"):
            await access.query(request, "default", reader)


def test_a_query_without_a_declaration_stops_a_server() -> None:
    check_declared(QUERIES)
    with pytest.raises(TypeError, match="undeclared"):
        check_declared([*QUERIES, "undeclared"])


def test_each_malformed_rule_is_rejected_with_its_fault() -> None:
    for text, error in {
        'key "a" { policy = "read" policy = "deny" }': "twice",
        'key "a" { policy = 1 }': "must be a string",
        'key "a" { policy "b" { } }': "must be a string",
        'key "a" { intentions = "read" }': "unknown field",
        'key "a" { }': "policy is missing",
        'key "a" "b" { policy = "read" }': "write key",
        'key "a" { policy = "all" }': '"list"',
        'node "a" { policy = "list" }': 'use "read", "write"',
        "operator = 1": "write operator",
        '{"key": [1]}': "object of names",
        '{"key": {"a": 1}}': "object such as",
        f'key "{"x" * 99}" {{ }}': '"x{80}"',
        "{" + '"acl":"read",' * RULES_MAX + '"acl":"read"}': "rules, but the limit",
    }.items():
        with pytest.raises(BadRules, match=error):
            parse_rules(text, new=True)
    assert parse_rules('key { "a" { policy = "read" } }') == parse_rules('key "a" { policy = "read" }')
    with pytest.raises(BadTemplate, match="takes no name"):
        rules_of("builtin/dns", "web")

"""The limits of tokens, the watch on one, and the agent's own tokens."""

import asyncio
import json
from contextlib import suppress
from contextvars import copy_context
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from node.backend.acl import host_tokens, tokens
from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.management_token import load_secret
from node.backend.acl.token_versions import TokenLookups, unconfirmed_versions, version_of
from node.backend.acl.tokens import TokenResolver, hash_secret, principal_of
from node.backend.interface import Contact, QueryResult
from node.errors import NoLeader, OutdatedToken, PkiError, Refused
from node.host.stored_files import Damaged, Unreadable
from node.server.backend.token_check import TokenCheck
from raftstate.acl import DENY, READ
from raftstate.model.rows.acl import MANAGEMENT_ID, Grants, Token
from raftstate.state import commands as c
from tests.support.api.acl import ROOT, token_with
from tests.support.api.dns import LostServers
from tests.support.api.local_backend import LocalBackend
from tests.support.timing.virtual_time import in_virtual_time

READS_KEYS = 'key_prefix "" { policy = "read" }'


def test_a_management_token_file_must_exist_be_private_and_long_enough(tmp_path: Path) -> None:
    file = tmp_path / "token"
    with pytest.raises(PkiError, match="cannot be read"):
        load_secret(str(file))
    file.write_text("1234\n")
    file.chmod(0o700)
    assert load_secret(str(file), chars_min=4) == "1234"
    with pytest.raises(PkiError, match="at least 5"):
        load_secret(str(file), chars_min=5)
    file.chmod(0o601)
    with pytest.raises(PkiError, match="read by others"):
        load_secret(str(file), chars_min=4)


async def test_an_overlong_secret_is_refused_even_if_it_is_stored() -> None:
    backend = LocalBackend()
    control = AccessControl(TokenResolver(backend), AgentTokens())
    longest, overlong = [await token_with(backend, "", "x" * (tokens.SECRET_CHARS_MAX + extra)) for extra in (0, 1)]
    for resolve in (control.principal, control.tokens.resolve):
        await resolve(longest)
        with pytest.raises(Refused, match="ACL not found"):
            await resolve(overlong)


def test_setting_unchanged_agent_tokens_needs_no_room_on_the_disk(tmp_path, monkeypatch) -> None:
    own = AgentTokens(tmp_path / "tokens.json")
    for _ in range(2):
        own.set("default", "one")
        own.set("dns", "two")
        monkeypatch.setattr("node.host.files.write_private", Mock(side_effect=OSError("the disk is full")))
    assert (own.secret_for("default"), own.secret_for("dns")) == ("one", "two")


def test_an_unreadable_expiry_has_passed() -> None:
    times = ("", "1970-01-01T00:01:00Z", "2999-01-01T00:00:00", "soon")
    assert [principal_of(Grants("id", text), DENY).expires_at for text in times] == [None, 60, 0, 0]


async def test_the_least_recently_used_token_leaves_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "CACHE_SIZE", 2)
    backend = LocalBackend()
    resolver = TokenResolver(backend)
    for secret in "ab":
        await token_with(backend, "", secret)
    await token_with(backend, "", "c", expiration_time="2100-01-01T00:00:00Z")
    for secret in "abac":
        await resolver.resolve(secret)
    assert [bool(resolver.last_known(hash_secret(secret))) for secret in "abc"] == [True, False, True]
    assert [resolver.expiry_of(hash_secret(secret)) for secret in "abc"] == [0, 0, 4102444800]


async def test_a_token_is_denied_just_beyond_the_offline_limit() -> None:
    backend = LocalBackend()
    resolver = TokenResolver(backend, management_secret=ROOT)
    secret = await token_with(backend, "")
    for limit_s, silent_ms, is_known in ((0, 9000, True), (2, 2000, True), (2, 2001, False)):
        resolver.deny_offline_after_s = limit_s
        backend.contact = Mock(return_value=Contact(False, silent_ms))
        assert await resolver.is_known(hash_secret(secret)) is is_known
        assert await resolver.is_known(hash_secret(ROOT))


async def test_after_a_failed_lookup_a_cached_token_waits_for_no_server_until_there_is_a_leader() -> None:
    backend = LocalBackend()
    resolver = TokenResolver(backend)
    secret = await token_with(backend, "")
    await resolver.resolve(secret)
    backend.query_now = Mock(return_value=None)
    backend.query = AsyncMock(side_effect=NoLeader("no leader"))
    for has_leader, lookups in ((False, 1), (False, 1), (True, 2)):
        backend.contact = Mock(return_value=Contact(has_leader, 0))
        await resolver.resolve(secret)
        assert backend.query.await_count == lookups


@in_virtual_time
async def test_a_watch_outlasts_an_outage_and_believes_only_a_deletion_that_is_newer() -> None:
    grants = Grants("id")
    replies = [(5, None), (9, grants), (9, None), (9, grants), (10, None)]
    results = [QueryResult(index, True, 0, value, "stale", index) for index, value in replies]
    backend = SimpleNamespace(query=AsyncMock(side_effect=[NoLeader("no leader"), *results]))
    seen: list[Grants] = []
    loop = asyncio.get_running_loop()
    began_at = loop.time()
    assert await TokenResolver(backend).until_revoked("hash", lambda _: True, seen.append) == "was deleted"
    assert (seen, loop.time() - began_at) == ([grants, grants], pytest.approx(tokens.RETRY_S))
    first, *_, last = backend.query.await_args_list
    assert [(item.kwargs["min_index"], item.kwargs["wait_s"]) for item in (first, last)] == [
        (0, 0),
        (9, tokens.WATCH_WAIT_S),
    ]


async def test_a_watch_believes_the_deletion_of_a_token_that_the_first_write_has_created() -> None:
    results = [QueryResult(index, True, 0, value, "stale", index) for index, value in ((1, Grants("id")), (2, None))]
    backend = SimpleNamespace(query=AsyncMock(side_effect=results))
    assert await TokenResolver(backend).until_revoked("hash", lambda _: True) == "was deleted"


@in_virtual_time
async def test_a_watch_ends_at_the_expiry_and_never_for_the_management_token() -> None:
    backend = LocalBackend()
    secret = await token_with(backend, "", expiration_time="2100-01-01T00:00:00Z")
    clock = Mock(side_effect=[4102444799, 4102444800])
    resolver = TokenResolver(backend, clock=clock, management_secret=ROOT)
    assert await asyncio.wait_for(resolver.until_revoked(hash_secret(secret), lambda _: True), 2) == "has expired"
    assert clock.call_count == 2
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(resolver.until_revoked(hash_secret(ROOT), lambda _: True), 1000)


def test_agent_tokens_fall_back_to_the_default_and_replace_the_hashes_of_older_releases(tmp_path: Path) -> None:
    file = tmp_path / "tokens.json"
    file.write_text(json.dumps({"default": "old-hash"}))
    own = AgentTokens(file)
    assert (bool(own.without_secret()), own.secret_for("dns"), own.hash_for("dns")) == (True, "", "old-hash")
    own.set("default", "new")
    assert (own.without_secret(), own.secret_for("dns"), own.replication_secret()) == ([], "new", "")
    own.set("dns", "lookups")
    own.set("default", "")
    assert AgentTokens(file).in_use() == {"dns": hash_secret("lookups")}
    with pytest.raises(KeyError):
        own.set("unknown", "secret")
    file.write_text("{")
    with pytest.raises(Damaged, match="damaged"):
        AgentTokens(file)
    with pytest.raises(Unreadable):
        AgentTokens(tmp_path)


async def test_a_deleted_token_is_noticed_by_every_holder_of_its_principal() -> None:
    servers = LostServers()
    control = AccessControl(TokenResolver(servers), AgentTokens())
    secret = await token_with(servers, READS_KEYS)
    key = hash_secret(secret)
    principal = await control.principal(secret)
    assert [control.has_same_principal(principal, sent, key) for sent in (secret, "")] == [True, False]
    control.agent_tokens.set("default", secret)
    assert (control.has_same_principal(principal, "", key), await control.own_tokens_warning()) == (True, "")
    leader = TokenCheck(servers, "dc1")
    policy_id = servers.machine.store.tokens.rows[principal.accessor_id].policies[0]
    leader.require_current(((key, principal.version),))
    permissions = control.follow(secret, principal)
    for command in (c.DeletePolicy(policy_id), c.DeleteToken(principal.accessor_id)):
        (await servers.apply(command)).unwrap()
        assert not permissions().allows("key", "a", READ)
        assert not control.has_same_principal(principal, secret, key)
        with pytest.raises(OutdatedToken):
            leader.require_current(((key, principal.version),))
    assert principal.accessor_id in await control.own_tokens_warning()
    servers.stop()
    with pytest.raises(Refused, match="cannot be checked"):
        await control.own_tokens_warning()


async def test_a_datacenter_vouches_only_for_the_lasting_tokens_of_its_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_tokens, "token_owner", lambda store, token: token.description)
    backend = LocalBackend()
    store = backend.machine.store
    nodes, services = (f'{kind}_prefix "" {{ policy = "read" }}\n' for kind in ("node", "service"))
    await token_with(backend, nodes + services, "reader", description="host")
    await token_with(backend, nodes, "narrow", description="host")
    await token_with(backend, nodes + services, "user")
    await token_with(
        backend, nodes + services, "expiring", description="host", expiration_time="2999-01-01T00:00:00Z"
    )
    await backend.apply(
        c.UpsertToken(Token(ROOT, hash_secret("server"), description="host", policies=(MANAGEMENT_ID,)))
    )
    secrets = ("reader", "narrow", "user", "expiring", "server", "unknown")
    assert [item for item in secrets if host_tokens.catalog_reader_id(store, "dc1", item)] == ["reader", "server"]
    assert [item for item in secrets if host_tokens.is_server_token(store, item)] == ["server"]


@in_virtual_time
async def test_an_unknown_secret_waits_longer_for_silent_servers_than_a_cached_one() -> None:
    backend = LocalBackend()
    resolver = TokenResolver(backend)
    await resolver.resolve(await token_with(backend, "", "cached"))
    loop = asyncio.get_running_loop()
    backend.query_now = Mock(return_value=None)
    backend.query = lambda *_, **__: loop.create_future()
    for secret, timeout_s in (("cached", tokens.CACHED_TIMEOUT_S), ("unknown", tokens.UNCACHED_TIMEOUT_S)):
        began_at = loop.time()
        with suppress(Refused):
            await resolver.resolve(secret)
        assert loop.time() - began_at == pytest.approx(timeout_s)


def test_a_task_that_outlives_its_request_sends_no_versions_and_uses_local_tokens() -> None:
    with TokenLookups((("hash", b"version"),), at_leader=True) as lookups:
        task = copy_context()
        assert task.run(unconfirmed_versions)
    assert (task.run(unconfirmed_versions), lookups.at_leader) == ((), False)


def test_a_tokens_version_is_the_one_that_the_previous_release_computes() -> None:
    """Otherwise, the leader would take every copy on a node of the other release for outdated."""
    assert version_of(Grants("accessor")).hex() == "603e34222d3ebe4eb819af3359b6109c"

"""A token that the leader knows, while this node's stale reads are behind or ahead of that."""

import asyncio
from types import SimpleNamespace

import pytest

from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.stored_rows import StoredRows
from node.backend.acl.tokens import SMALL_CHARS_MAX, Principal, TokenResolver, hash_secret
from node.backend.fairness import scheduler
from node.backend.fairness.usage import Party
from node.backend.interface import Contact, QueryResult
from node.errors import NoLeader, Refused
from node.multicluster.federation.access import RemoteAccess
from raftstate.acl import DENY_ALL, READ, WRITE
from raftstate.model.rows.acl import Grants
from raftstate.state import commands as c
from tests.support.api.acl import token_with
from tests.support.api.dns import LostServers
from tests.support.timing.virtual_time import VirtualClock

CREATED_AT = 10


class LaggingBackend:
    """Stale reads find no token. They reflect the state at ``stale_index``."""

    def __init__(self):
        self.stale_index, self.has_leader = CREATED_AT - 1, True

    def query_now(self, name, params):
        return QueryResult(self.stale_index, self.has_leader, 0, None, "stale", self.stale_index)

    async def query(self, name, params, mode="default"):
        if mode == "stale":
            return self.query_now(name, params)
        if not self.has_leader:
            raise NoLeader("no leader")
        return QueryResult(CREATED_AT, True, 0, Grants("accessor"), mode, CREATED_AT)

    def contact(self):
        return Contact(self.has_leader, 0)


async def test_a_new_token_stays_valid_while_stale_reads_are_behind():
    tokens = TokenResolver(LaggingBackend())
    assert [(await tokens.resolve("secret")).accessor_id for _ in range(3)] == ["accessor"] * 3


class WatchingBackend(LaggingBackend):
    """Like another datacenter's backend, it returns the stale result if the leader cannot be reached."""

    async def query(self, name, params, mode="default"):
        return await super().query(name, params, mode if self.has_leader else "stale")


@pytest.mark.parametrize("backend_type", [LaggingBackend, WatchingBackend])
async def test_a_result_that_is_older_than_a_token_does_not_revoke_it_in_an_outage(backend_type):
    backend = backend_type()
    tokens = TokenResolver(backend)
    principal = await tokens.resolve("secret")
    assert tokens.resolve_nowait(hash_secret("secret")) is None
    backend.has_leader = False
    assert await tokens.resolve("secret") is principal


async def test_the_leader_revokes_a_token_whatever_its_index():
    backend = LaggingBackend()
    tokens = TokenResolver(backend)
    await tokens.resolve("secret")

    async def of_a_rebuilt_cluster(name, params, mode="default"):
        return QueryResult(1, True, 0, None, mode, 1)

    backend.query = of_a_rebuilt_cluster
    with pytest.raises(Refused, match="ACL not found"):
        await tokens.resolve("secret")


async def test_a_deletion_takes_effect_without_a_leader():
    backend = LaggingBackend()
    tokens = TokenResolver(backend)
    await tokens.resolve("secret")
    backend.stale_index, backend.has_leader = CREATED_AT + 1, False
    with pytest.raises(Refused, match="ACL not found"):
        await tokens.resolve("secret")


async def test_an_outage_keeps_the_last_permissions_of_a_token_and_does_not_revive_a_deleted_one():
    servers = LostServers()
    tokens = TokenResolver(servers)
    narrowed, deleted = [await token_with(servers, f'key "{key}" {{ policy = "read" }}') for key in "ab"]
    first, second = await tokens.resolve(narrowed), await tokens.resolve(deleted)
    assert first.authorizer.allows("key", "a", READ)
    policy_id = servers.machine.store.tokens.rows[first.accessor_id].policies[0]
    for command in (c.DeletePolicy(policy_id), c.DeleteToken(second.accessor_id)):
        (await servers.apply(command)).unwrap()
    for error in ("ACL not found", "cannot be checked now", "cannot be checked now"):
        assert not (await tokens.resolve(narrowed)).authorizer.allows("key", "a", READ)
        with pytest.raises(Refused, match=error):
            await tokens.resolve(deleted)
        servers.stop()


async def test_a_cached_token_expires_also_during_an_outage():
    servers, clock = LostServers(), VirtualClock()
    tokens = TokenResolver(servers, clock=clock.time)
    secret = await token_with(servers, "", expiration_time="2999-01-01T00:00:00Z")
    clock.now = (await tokens.resolve(secret)).expires_at
    assert tokens.resolve_nowait(hash_secret(secret)) is None
    servers.stop()
    with pytest.raises(Refused, match="ACL not found"):
        await tokens.resolve(secret)


async def test_a_cached_token_follows_the_default_policy_both_ways():
    tokens = TokenResolver(LaggingBackend())
    for allow in (False, True, False):
        tokens.set_default(allow=allow)
        assert (await tokens.resolve("secret")).authorizer.allows("key", "a", READ) is allow


async def test_a_token_that_was_denied_while_offline_works_again():
    backend = LaggingBackend()
    tokens = TokenResolver(backend)
    tokens.deny_offline_after_s = 10
    await tokens.resolve("secret")
    backend.contact = lambda: Contact(False, 10_001)
    with pytest.raises(Refused, match="cannot be checked now"):
        await tokens.resolve("secret")
    backend.contact = lambda: Contact(True, 9_999)
    await tokens.resolve("secret")


class ChangingBackend:
    """Has one token, with large policies that give this access to every key."""

    def __init__(self):
        self.grant("write")

    def grant(self, access):
        policy = f'key_prefix "" {{ policy = "{access}" }}' + " " * SMALL_CHARS_MAX
        self.grants = Grants("accessor", rules=(policy,) * 3) if access else None

    def query_now(self, name, params):
        return QueryResult(1, True, 0, self.grants, "stale", 1)


async def test_large_policies_are_compiled_once_and_in_turns(monkeypatch):
    monkeypatch.setattr(scheduler, "SLICE_S", 1e-9)
    tokens = TokenResolver(ChangingBackend())
    assert tokens.resolve_nowait("hash") is None
    requests = asyncio.gather(tokens.resolve_hash("hash"), tokens.resolve_hash("hash"))
    for _ in range(4):
        await asyncio.sleep(0)
    assert tokens.resolve_nowait("hash") is None
    first, second = await requests
    assert first is second is tokens.resolve_nowait("hash")
    assert first.authorizer.allows("key", "a", WRITE)


@pytest.mark.parametrize("access", ["read", None])
async def test_policies_that_change_during_their_compilation_are_not_cached(access):
    backend = ChangingBackend()
    tokens = TokenResolver(backend)
    earlier = asyncio.create_task(tokens.resolve_hash("hash"))
    await asyncio.sleep(0)
    backend.grant(access)
    assert tokens.resolve_nowait("hash") is None
    await earlier
    known = tokens.last_known("hash")
    assert known is None or not known.authorizer.allows("key", "a", WRITE)


@pytest.mark.parametrize(("access", "accessor_id"), [("write", "accessor"), (None, "guest")])
async def test_only_a_token_that_does_not_exist_is_a_guest(access, accessor_id):
    backend = ChangingBackend()
    backend.grant(access)
    config = SimpleNamespace(acl_key_list_policy=False)
    remote = RemoteAccess(SimpleNamespace(backend=backend, tokens=TokenResolver(backend), config=config))
    reader = await remote._reader("secret", Principal("guest", DENY_ALL))
    assert reader.principal.accessor_id == accessor_id


async def test_a_compilation_starts_ahead_of_the_queue_and_is_charged_to_its_caller(monkeypatch):
    monkeypatch.setattr(scheduler, "SLICE_S", 60.0)
    monkeypatch.setattr(scheduler, "URGENT_S", 60.0)
    monkeypatch.setattr(scheduler, "OVERRUN_S", 60.0)
    node = scheduler.scheduler()
    node.unqueued_left_s = 0.0
    monkeypatch.setattr(node, "_schedule_slice", lambda: None)  # whatever is queued stays there
    renewal = scheduler.Work(Party("web-1", "", "renew"), is_urgent=True)
    async with asyncio.timeout(5):
        await renewal.run(TokenResolver(ChangingBackend()).resolve_hash("hash"))
    assert node.ledger.of(Party("web-1", "accessor", "compile policies")).requests == 1


async def test_a_call_is_charged_to_its_token_while_that_is_being_compiled():
    tokens = TokenResolver(ChangingBackend())
    access = RpcAuthorizer(tokens, StoredRows(None))
    assert access.accessor_of("secret") == "accessor"
    await tokens.resolve("secret")


async def test_a_lookup_is_skipped_only_for_the_cached_version_of_a_token_that_has_not_expired():
    backend, clock = LostServers(), VirtualClock()
    secret = await token_with(backend, 'key "a" { policy = "read" }', expiration_time="2100-01-01T00:00:00Z")
    tokens = TokenResolver(backend, clock=clock.time)
    principal = await tokens.resolve(secret)
    versions = ((hash_secret(secret), principal.version),)
    assert tokens.cached_in(versions, secret) is principal
    assert tokens.cached_in(((hash_secret(secret), b"another"),), secret) is None
    assert tokens.cached_in(((hash_secret("another"), principal.version),), secret) is None
    clock.now = principal.expires_at
    assert tokens.cached_in(versions, secret) is None

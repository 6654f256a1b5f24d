"""Promotions while the primary is slow or failing, through whole nodes and real links."""

import asyncio

import pytest
from msgspec.structs import replace

from node.backend.protocol.wire import decode, encode
from node.backend.rpc.client import ClientConnection
from node.errors import Refused
from node.multicluster.replication import promotion
from node.multicluster.replication.messages import ANNOUNCE, CHANGES, Announcement
from node.multicluster.replication.progress import timestamp
from node.multicluster.replication.promotion import Promotions
from node.multicluster.replication.source import Source
from raftstate.model.rows.replication import Primary
from raftstate.state.replication_tables import is_secondary
from tests.support.datacenters.replication import FEDERATION, SETTINGS, defaults, lictor, reaches, responds
from tests.support.nodes.federation import federation
from tests.support.promises import PATIENCE_S, eventually
from tests.support.trust.provider import Signer

pytestmark = pytest.mark.slow

ENTRIES = "/v1/config/service-defaults"


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch):
    monkeypatch.setattr(promotion, "ANNOUNCE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(promotion, "REQUEST_WAIT_S", 0.3)
    monkeypatch.setattr(promotion, "FAILING_S", 0.3)


def hold_responses(monkeypatch, owner, method):
    """Delay the responses of a handler while the returned event is clear."""
    is_open, handle = asyncio.Event(), getattr(owner, method)

    async def held(*arguments):
        response = await handle(*arguments)
        await is_open.wait()
        return response

    is_open.set()
    monkeypatch.setattr(owner, method, held)
    return is_open


@pytest.mark.parametrize("slow", ["announcements", "changes"])
async def test_a_slow_primary_still_hands_over_every_write(tmp_path, monkeypatch, slow):
    changes = hold_responses(monkeypatch, Source, "changes")
    announcements = hold_responses(monkeypatch, Promotions, "on_announcement")
    async with federation(tmp_path, clients=1, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await reaches(dc2, "replicating")
        changes.clear()
        if slow == "announcements":
            announcements.clear()
        await dc1.put("/v1/config", defaults("late"))
        for _ in range(3):  # together, longer than each timeout
            pending = await dc2.request("PUT", f"{FEDERATION}/promote", node="client-1")
            assert (pending.status, pending.headers["X-Lictor-Reason"]) == (409, "promotion-pending")
        announcements.set()
        await eventually(lambda: is_secondary(dc1.servers["server-1"].replica.machine.store))
        changes.set()
        await reaches(dc1, "replicating", "dc2")
        await responds(dc2, f"{ENTRIES}/late", 200)
        assert await dc1.get(f"{FEDERATION}/discarded") == []


async def test_a_link_that_returns_at_once_does_not_prevent_the_handover(tmp_path):
    async with federation(tmp_path, settings=SETTINGS) as fed:
        await reaches(fed["dc2"], "replicating")
        await fed.partition("dc1")
        await fed["dc1"].put("/v1/config", defaults("late"))
        assert (await fed["dc2"].request("PUT", f"{FEDERATION}/promote")).status == 409
        await fed.heal()
        await reaches(fed["dc1"], "replicating", "dc2")
        await responds(fed["dc2"], f"{ENTRIES}/late", 200)


async def test_the_last_success_is_when_the_primary_was_read(tmp_path, monkeypatch):
    """A write that is accepted while a response is in flight must count as not replicated."""
    in_flight, call = asyncio.Queue(), ClientConnection.call

    async def slow_call(connection, method, *arguments):
        response = await call(connection, method, *arguments)
        if method == CHANGES and b"first" in response:
            in_flight.put_nowait(arrived := asyncio.Event())
            await arrived.wait()
        elif method == CHANGES and b"second" in response:
            raise Refused("planted")
        return response

    monkeypatch.setattr(ClientConnection, "call", slow_call)
    async with federation(tmp_path, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await reaches(dc2, "replicating")
        await dc1.put("/v1/config", defaults("first"))
        arrived, before_second = await in_flight.get(), timestamp()
        await dc1.put("/v1/config", defaults("second"))
        arrived.set()
        last_success = (await reaches(dc2, "failing"))["LastSuccess"]
        assert last_success < before_second
        await dc2.stop()
        await dc2.start()
        assert (await reaches(dc2, "failing"))["LastSuccess"] == last_success


async def test_a_promotion_needs_force_if_the_last_changes_cannot_be_read(tmp_path, monkeypatch):
    async def reject(source, caller, body):
        raise Refused("planted")

    async with federation(tmp_path, settings=SETTINGS) as fed:
        await reaches(fed["dc2"], "replicating")
        monkeypatch.setattr(Source, "changes", reject)
        await reaches(fed["dc2"], "failing")
        refusal = await lictor(fed["dc2"], "operator federation promote", fails=True)
        assert "dc1 cannot hand over its last changes, because replication keeps failing" in refusal
        await fed["dc1"].put("/v1/config", defaults("still-the-primary"))
        output = await lictor(fed["dc2"], "operator federation promote -force")
        assert "Still running: the promotion is waiting for dc1" in output
        assert "dc2 is now the primary datacenter (epoch 1).\ndc1 did not hand over" in output


async def test_a_promotion_that_ends_between_two_requests_is_reported(tmp_path, monkeypatch):
    path = "/v1/operator/federation/promote"
    async with federation(tmp_path, settings=SETTINGS) as fed:
        dc2 = fed["dc2"]
        await reaches(dc2, "replicating")
        with monkeypatch.context() as patch:
            patch.setattr("node.multicluster.replication.promotion.REQUEST_WAIT_S", 0.0)
            assert (await dc2.request("PUT", path)).status == 409
        await dc2.servers["server-1"].replication._promotions._promotion
        assert (await dc2.put(path, None))["PreviousPrimary"] == "dc1"
        assert (await dc2.put(path, None))["PreviousPrimary"] == ""


async def test_a_primary_without_a_quorum_is_replaced(tmp_path):
    async with federation(tmp_path, datacenters=0) as fed:
        dc1 = fed.add("dc1", servers=2, settings=SETTINGS["dc1"])
        dc2 = fed.add("dc2", join="dc1", settings=SETTINGS["dc2"])
        await asyncio.gather(dc1.start(), dc2.start())
        await reaches(dc2, "replicating")
        await dc1.stop("server-2")
        await eventually(lambda: not dc1.servers["server-1"].duties.leading)
        assert "add -force" in await lictor(dc2, "operator federation promote", fails=True)
        assert "dc1 did not hand over" in await lictor(dc2, "operator federation promote -force")


async def test_a_secondary_without_acls_cannot_replace_a_primary_with_them(tmp_path):
    async with federation(tmp_path, acl=True, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        dc2.token = dc1.token
        await reaches(dc2, "replicating")
        await dc2.stop()
        dc2.config, dc2.token = replace(dc2.config, acl_enabled=False), ""
        await dc2.start()
        assert "enable them here first" in await lictor(dc2, "operator federation promote", fails=True)

        rows = dc1.servers["server-1"].federation.local.rows
        await eventually(lambda: not rows()["dc2"].acl_enabled)
        announced = Announcement(Primary("dc2", epoch=1, origin="dc1"))
        link = await dc2.servers["server-1"].federation.connection("dc1")
        assert decode(await link.call(ANNOUNCE, encode(announced), PATIENCE_S), Primary).datacenter == "dc1"


async def test_a_promotion_does_not_age_the_last_success(tmp_path):
    async with federation(tmp_path, datacenters=3, settings=SETTINGS) as fed:
        dc2, dc3 = fed["dc2"], fed["dc3"]
        await reaches(dc2, "replicating")
        first = (await reaches(dc3, "replicating"))["LastSuccess"]

        async def later_success():
            return (await reaches(dc3, "replicating"))["LastSuccess"] > first

        await eventually(later_success)
        dc3.servers["server-1"].faults.block(["*.dc2"])
        await lictor(dc2, "operator federation promote")
        assert (await reaches(dc3, "failing", "dc2"))["LastSuccess"] > first


async def test_deleting_an_auth_method_revokes_its_own_global_tokens_after_a_promotion(tmp_path):
    signer = Signer()
    async with federation(tmp_path, acl=True, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await reaches(dc2, "replicating")
        method = {"Name": "ci", "Type": "jwt", "Config": {"JWTValidationPubKeys": [signer.pem()]}}
        await dc1.put("/v1/acl/auth-method", method | {"TokenLocality": "global"})
        await dc1.put("/v1/acl/binding-rule", {"AuthMethod": "ci", "BindType": "service", "BindName": "web"})
        login = await dc1.request("POST", "/v1/acl/login", {"AuthMethod": "ci", "BearerToken": signer.token()})
        secret = login.json()["SecretID"]
        await dc2.put("/v1/acl/auth-method", method, token=dc1.token)
        while (await dc2.request("PUT", f"{FEDERATION}/promote", token=dc1.token)).status == 409:
            pass  # the request itself waits for the handover
        await reaches(dc1, "replicating", "dc2")

        unrelated = await dc2.request("DELETE", "/v1/acl/auth-method/ci", token=dc1.token)
        assert "1 global token(s)" in unrelated.headers["X-Lictor-Warning"]
        assert (await dc2.request("GET", "/v1/acl/token/self", token=secret)).status == 200
        deleted = await dc1.request("DELETE", "/v1/acl/auth-method/ci")
        assert (deleted.status, deleted.headers.get("X-Lictor-Warning")) == (200, None)
        for datacenter in (dc1, dc2):
            assert (await datacenter.request("GET", "/v1/acl/token/self", token=secret)).status == 403

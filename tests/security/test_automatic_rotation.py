"""When the leader rotates the CAs, and what a client with the old root can verify."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from node.agent.proxy_config.leaf_keys import create_csr
from node.backend.protocol.ca_rpcs import GetCaSchedules
from node.backend.protocol.declarations import call_operator
from proxy.identity.peer import TrustBundle, check_trusted
from raftstate.clock import utc_now
from raftstate.model.levels import LEVEL
from raftstate.model.rows.certificates import ExternalCaState
from raftstate.model.values.identity import SpiffeId
from raftstate.state import certificate_authority
from raftstate.state.commands import SetExternalCa
from tests.support.nodes.cluster import cluster
from tests.support.promises import eventually
from tests.support.timing.clocks import set_day


@pytest.fixture
async def leader(tmp_path, monkeypatch):
    monkeypatch.setattr("node.server.keys.automatic_rotation.INTERVAL_S", 0.02)
    async with cluster(tmp_path, servers=1) as made:
        leader = await made.leader()
        await leader.certificates.stored_ca()
        await eventually(lambda: leader.level.current == LEVEL)
        yield leader


def roots(leader):
    return certificate_authority.roots(leader.nodes.store).value.roots


def verify_new_leaf(leader, root):
    domain = leader.nodes.store.ca_config.rows[""].trust_domain
    _, csr = create_csr(SpiffeId(trust_domain=domain, service="web", datacenter="dc1"), "")
    pem = leader.backend.authority.sign(csr, service="web", instance="", node="server-1")
    chain = x509.load_pem_x509_certificates(pem.encode())
    assert all(utc_now() < item.not_valid_after_utc for item in chain)
    check_trusted(
        [item.public_bytes(Encoding.DER) for item in chain], TrustBundle([root.root_cert]), utc_now().timestamp()
    )


async def rotated_on(day, leader, monkeypatch):
    set_day(monkeypatch, day)
    await eventually(lambda: leader.certificates.ca().previous)
    await leader.backend.authority.retire_old_roots(utc_now())
    return roots(leader)


async def test_the_old_cas_stay_until_they_expire(leader, monkeypatch):
    new, old = await rotated_on(2434.1, leader, monkeypatch)
    assert await rotated_on(3649, leader, monkeypatch) == (new, old)
    verify_new_leaf(leader, old)
    set_day(monkeypatch, 3651)
    await eventually(lambda: not leader.certificates.ca().previous)
    await leader.backend.authority.retire_old_roots(utc_now())
    assert roots(leader) == (new,)


async def test_a_manual_rotation_retires_both_roots(leader, monkeypatch):
    _, old = await rotated_on(2500, leader, monkeypatch)
    newest = await leader.backend.authority.rotate()
    verify_new_leaf(leader, old)
    assert await rotated_on(2504, leader, monkeypatch) == (newest,)


async def test_a_rotation_by_a_clock_that_is_decades_ahead_does_no_harm(leader, monkeypatch):
    node_ca = leader.certificates.trusted_pem()
    new, old = await rotated_on(7300, leader, monkeypatch)
    verify_new_leaf(leader, new)
    set_day(monkeypatch, 0)
    verify_new_leaf(leader, new)
    verify_new_leaf(leader, old)
    assert leader.certificates.ca().vouches_for(node_ca)


async def run_with_disputed_clock(day, leader, monkeypatch):
    questions = []
    monkeypatch.setattr(leader.core.consensus.clocks, "all_agree", lambda: questions.append(None))
    set_day(monkeypatch, day)
    await eventually(lambda: len(questions) > 10)


async def test_the_old_node_ca_stays_while_the_clocks_differ(leader, monkeypatch):
    await rotated_on(2434.1, leader, monkeypatch)
    await run_with_disputed_clock(3651, leader, monkeypatch)
    assert leader.certificates.ca().previous


async def test_nothing_is_rotated_while_the_clocks_differ(leader, monkeypatch):
    await run_with_disputed_clock(3000, leader, monkeypatch)
    for schedule in await call_operator(leader.backend, GetCaSchedules()):
        assert schedule["RotatesAt"] < schedule["Now"]
        assert "clocks" in schedule["Obstacle"]


async def test_a_root_with_an_external_ca_is_left_alone(leader, monkeypatch):
    (await leader.backend.apply(SetExternalCa(ExternalCaState(provider="manual")))).unwrap()
    assert len(await rotated_on(3000, leader, monkeypatch)) == 1

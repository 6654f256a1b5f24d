"""Which hosts a server admits, given what they have proved."""

from dataclasses import replace

import pytest

from node.config.trusted_network import VARIABLE
from node.security.join_port.admission import JoinPolicy, Proof
from node.security.join_port.discovery import AgentInfo, Greeting, decide
from node.security.join_port.secret import PUBLIC_JOIN_KEY

SECRET, OPEN = JoinPolicy(b"k" * 32), JoinPolicy(PUBLIC_JOIN_KEY)
CERTIFIED = replace(OPEN, certified=True)
PROOFS = {"nothing": Proof(), "token": Proof(acl_token=True), "client": Proof("client"), "server": Proof("server")}
ALL = " ".join(PROOFS)


@pytest.mark.parametrize(
    ("policy", "clients", "servers"),
    [
        (SECRET, ALL, ALL),
        (replace(SECRET, certified=True), ALL, "server"),
        (replace(SECRET, certified=True, trusts_network=True), ALL, "server"),
        (replace(SECRET, certified=True, verifies_clients=True), "client server", "server"),
        (replace(SECRET, certified=True, verifies_clients=True, auto_encrypt=True), "token client server", "server"),
        (replace(SECRET, verifies_incoming=True, verifies_clients=True), "client server", "server"),
        (replace(SECRET, verifies_incoming=True, auto_encrypt=True), ALL, "server"),
        (OPEN, "", ""),
        (replace(OPEN, auto_encrypt=True), "", ""),
        (replace(OPEN, local_clients=True), ALL, ""),
        (replace(OPEN, trusts_network=True), ALL, ALL),
        (CERTIFIED, "client server", "server"),
        (replace(CERTIFIED, auto_encrypt=True), "token client server", "server"),
        (replace(CERTIFIED, trusts_network=True), ALL, "server"),
        (replace(CERTIFIED, trusts_network=True, verifies_clients=True), "client server", "server"),
    ],
)
def test_a_proof_admits_only_its_role(policy: JoinPolicy, clients: str, servers: str) -> None:
    for role, expected in (("client", clients), ("server", servers)):
        assert [name for name, proof in PROOFS.items() if not policy.refusal(role, proof)] == expected.split(), role


def test_a_refusal_names_the_switch_only_if_that_would_help() -> None:
    assert "a server cannot join without an `encrypt` key" in OPEN.refusal("server", Proof())
    assert VARIABLE in OPEN.refusal("server", Proof())
    assert VARIABLE in CERTIFIED.refusal("client", Proof())
    assert VARIABLE not in CERTIFIED.refusal("server", Proof())


def test_a_refusal_names_an_acl_token_only_if_that_would_help() -> None:
    policies = CERTIFIED, replace(OPEN, auto_encrypt=True), replace(CERTIFIED, auto_encrypt=True)
    assert ["acl.tokens.agent" in policy.refusal("client", Proof()) for policy in policies] == [False, False, True]


def test_only_the_first_server_generates_random_keys() -> None:
    servers = {name: AgentInfo(name, name, True, bootstrap_expect=2) for name in "ab"}
    greetings = [Greeting(info, initial_servers=("a", "b")) for info in servers.values()]
    assert all(decide(info, servers, greetings) for info in servers.values())
    assert [name for name, info in servers.items() if decide(info, servers, greetings, random_keys=True)] == ["a"]


def test_a_certified_report_of_a_cluster_takes_precedence() -> None:
    local, other, real = (AgentInfo(name, name, True) for name in "abc")
    cluster = decide(local, {}, [Greeting(other, servers=(other,)), Greeting(real, servers=(real,), certified=True)])
    assert cluster is not None
    assert (cluster.servers, cluster.certified) == ((real,), True)

"""Intentions for named ports: what they decide, and that a release without ports allows nothing by them."""

from __future__ import annotations

import subprocess

import msgspec
import pytest

from proxy.authz import compile_policy
from raftstate.model.rows.intention import ALLOW, DENY, HTTPMatch, Intention, Permission, as_stored, as_written
from raftstate.model.values.identity import Identity
from tests.support.nodes import released

ALLOWS = Intention("web", "api", action=ALLOW, ports=("metrics",))
PERMITS = Intention("web", "api", permissions=(Permission(ALLOW, HTTPMatch(path_prefix="/")),), ports=("metrics",))
DENIES = Intention("web", "api", action=DENY, ports=("metrics",))
ALLOWS_ALL = Intention("*", "api", action=ALLOW)


@pytest.mark.parametrize(
    ("rows", "allowed"),
    [
        ([ALLOWS], {"metrics"}),
        ([ALLOWS, ALLOWS_ALL], {"metrics"}),
        ([PERMITS, ALLOWS_ALL], {"metrics"}),
        ([DENIES], set()),
        ([DENIES, ALLOWS_ALL], {"http", ""}),
    ],
)
def test_which_ports_are_allowed(rows: list[Intention], allowed: set[str]) -> None:
    stored = list(map(as_stored, rows))
    assert list(map(as_written, stored)) == rows
    decisions = {
        port: compile_policy(stored, False, port=port).decide(Identity("web"), "api", "")
        for port in ("metrics", "http", "", None)
    }
    assert {port for port, decision in decisions.items() if decision.allowed} == allowed
    assert decisions["metrics"].permissions == rows[0].permissions


DECIDE = """
import msgspec, sys
from proxy.authz import compile_policy
from raftstate.model.identity import Identity
from raftstate.model.intention import Intention
for row in msgspec.json.decode(sys.stdin.read(), type=list[Intention]):
    print(compile_policy([row], True).decide(Identity("web"), "api", "").allowed)
"""


@pytest.mark.slow
def test_release_0_4_0_reads_them_as_denials() -> None:
    """Its agents and its servers in other datacenters get the stored rows, and drop the fields that they lack."""
    rows = msgspec.json.encode([as_stored(row) for row in (ALLOWS, PERMITS, DENIES, ALLOWS_ALL)])
    command = released.command(released.released(released.V0_4), "-c", DECIDE)
    assert subprocess.check_output(command, input=rows).split() == [b"False", b"False", b"False", b"True"]

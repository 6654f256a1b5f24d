"""Intentions for named ports: what they decide, and that a release without ports allows nothing by them."""

from itertools import product

import pytest

from proxy.authz import compile_policy
from raftstate.model.rows.intention import (
    ALLOW,
    DENY,
    HTTPMatch,
    Intention,
    Permission,
    as_stored,
    as_written,
    keeps_ports,
)
from raftstate.model.values.identity import Identity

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


@pytest.mark.parametrize(("stored", "written"), list(product((ALLOW, DENY), repeat=2)))
def test_a_write_without_ports_opens_none(stored: str, written: str) -> None:
    """Only a deny that replaces an allow drops them, because the allow has denied all other ports."""
    is_kept = keeps_ports(denied=stored == DENY, denies=written == DENY)
    assert is_kept == ((stored, written) != (ALLOW, DENY))

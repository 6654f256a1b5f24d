"""A client agent becomes as strict as its servers, and never looser than its files."""

from collections.abc import Mapping
from itertools import product
from pathlib import Path

import pytest

from node.backend.protocol.access_settings import AccessDefaults
from node.config.resolve import Configuration, Rank, Source, resolve
from node.processes.startup.servers_access import (
    ACL_ENABLED,
    ACL_POLICY,
    INTENTION_POLICY,
    has_imposed_acls,
    is_looser,
    learned_access,
    with_servers_acls,
    with_servers_intentions,
)

LOOSE = AccessDefaults(True, "", "allow")
STRICT = AccessDefaults(True, "deny", "deny")


def client(chosen: Mapping = {}, *, defaults: Mapping = {}, learned: Mapping = {}) -> Configuration:
    sources = (
        Source(Rank.LEARNED, "the join", learned),
        Source(Rank.DEFAULT, "Consul's defaults", defaults),
        Source(Rank.CHOSEN, "its file", {"node.role": "client", **chosen}),
    )
    return resolve(sources, "host", Path("/cluster.toml"))


@pytest.mark.parametrize(
    ("acls", "policy"),
    [
        ({}, ""),
        ({ACL_ENABLED: False, ACL_POLICY: "deny"}, ""),
        ({ACL_ENABLED: True}, "deny"),
        ({ACL_ENABLED: True, ACL_POLICY: "allow"}, "allow"),
    ],
)
def test_the_servers_settings_are_known_from_the_join(acls: dict, policy: str) -> None:
    own = {INTENTION_POLICY: "allow"}
    assert learned_access(client(own, learned=acls)) is None
    joined = client(own, learned={**acls, INTENTION_POLICY: "deny"})
    assert learned_access(joined) == AccessDefaults(True, policy, "deny")


def test_the_servers_deny_calls_unless_the_files_choose_a_default() -> None:
    def policy(local: Configuration, servers: AccessDefaults | None) -> str:
        return with_servers_intentions(local, servers).cluster.default_intention_policy

    allowing = client(defaults={INTENTION_POLICY: "allow"})
    assert [policy(allowing, servers) for servers in (None, LOOSE, STRICT)] == ["allow", "allow", "deny"]
    assert policy(client({INTENTION_POLICY: "allow"}), STRICT) == "allow"
    assert policy(client(defaults={INTENTION_POLICY: "deny"}), LOOSE) == "deny"


@pytest.mark.parametrize(
    ("chosen", "policy"), [({}, "allow"), ({ACL_ENABLED: False}, "allow"), ({ACL_POLICY: "deny"}, "deny")]
)
def test_the_servers_enable_acls_even_against_the_files(chosen: dict, policy: str) -> None:
    local = client(chosen)
    assert [with_servers_acls(local, servers) for servers in (None, LOOSE)] == [local, local]
    imposed = with_servers_acls(local, STRICT)
    assert (imposed.cluster.acl_enabled, imposed.cluster.acl_default_policy) == (True, policy)
    assert (has_imposed_acls(local), has_imposed_acls(imposed)) == (False, True)


def test_a_client_keeps_its_own_acls() -> None:
    local = client({ACL_ENABLED: True})
    assert [with_servers_acls(local, servers) for servers in (LOOSE, STRICT)] == [local, local]


def test_a_client_is_looser_exactly_if_the_servers_change_it() -> None:
    servers = [None, *(AccessDefaults(True, *both) for both in product(("", "allow", "deny"), ("allow", "deny")))]
    for has_acls, policy in product((False, True), ("allow", "deny")):
        local = client(defaults={ACL_ENABLED: has_acls, INTENTION_POLICY: policy})
        for access in servers:
            followed = with_servers_acls(with_servers_intentions(local, access), access)
            assert is_looser(local.cluster, access) == (followed.cluster != local.cluster), (has_acls, policy, access)

"""Settings that are accepted without effect are named in a warning."""

from __future__ import annotations

from typing import Any

import pytest

from node.config.consul.keys import KEYS, RULES
from tests.support.consul.agent_files import agent_of


@pytest.mark.parametrize(
    ("config", "key"),
    [
        ({"token_dirs": ["/etc/vault"]}, "token_dirs"),
        ({"acl": {"enabled": True, "down_policy": "allow"}}, "acl.down_policy"),
        ({"acl_down_policy": "allow"}, "acl.down_policy"),
        ({"acl": {"default_policy": "deny"}}, "acl.default_policy"),
        ({"acl_token": "a", "acl": {"tokens": {"default": "b"}}}, "acl_token"),
        ({"tls": {"grpc": {"verify_incoming": True}}}, "tls.grpc.verify_incoming"),
        ({"verify_incoming": True, "ports": {"grpc_tls": 8503}}, "tls.defaults.verify_incoming (for gRPC)"),
        ({"connect": {"enabled": False}}, "connect.enabled"),
        ({"ui": False}, "ui_config.enabled"),
    ],
)
def test_a_setting_without_effect_gets_a_warning(config: dict[str, Any], key: str) -> None:
    (warning,) = agent_of(config, dev=True).warnings
    assert warning.startswith(f"{key} has no effect: ")


def test_values_that_match_existing_behaviour_get_no_warning() -> None:
    acl = {"enabled": True, "default_policy": "deny", "down_policy": "extend-cache", "enable_token_persistence": True}
    config = {"audit": {"enabled": False}, "connect": {"enabled": True}, "ui": True, "acl": acl}
    assert agent_of(config, dev=True).warnings == ()


def test_no_key_has_two_rules() -> None:
    names = [spec.partition(":")[0] for group in RULES.values() for specs in group.values() for spec in specs.split()]
    assert len(names) == len(set(names))
    assert all(KEYS[name].handling != "copied" for name in names)
    assert len(KEYS) - len(names) == sum(key.handling == "copied" for key in KEYS.values())

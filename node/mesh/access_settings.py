"""Describes the access settings in which a client agent differs from its servers. Pure."""

from __future__ import annotations

ACL_ENABLED, INTENTION_POLICY = "acl_enabled", "default_intention_policy"


def describe(setting: str, value: str) -> tuple[str, str]:
    """Return the effect of an agent's differing setting, and the remedy."""
    if setting == ACL_ENABLED:
        return (
            "ACLs are disabled, although they are enabled on the servers. Tokens are ignored there: anyone can read "
            "everything except KV entries and tokens, and writes are anonymous",
            "enable ACLs in the agent's configuration (acl_enabled, or Consul's acl.enabled), and restart it",
        )
    own, servers = ("allow", "deny") if value == "allow" else ("deny", "allow")
    return (
        f"{INTENTION_POLICY} is {own}, but it is {servers} on the servers. Sidecars there {own} calls that no "
        "intention matches, whatever other agents report",
        f'set {INTENTION_POLICY} = "{servers}" in the agent\'s configuration, and restart it',
    )

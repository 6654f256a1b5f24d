"""Finds and describes the access settings in which agents differ from the servers. Pure."""

from collections.abc import Collection, Iterator, Mapping

import msgspec

lazy from node.config.settings import ClusterConfig

ACL_ENABLED = "acl_enabled"
ACL_POLICY = "acl_default_policy"
INTENTION_POLICY = "default_intention_policy"


class AccessDefaults(msgspec.Struct, frozen=True, array_like=True):
    """What an agent allows when no rule or intention matches: ``allow`` or ``deny``."""

    is_server: bool
    acl_policy: str
    """Empty if ACLs are disabled."""
    intention_policy: str


def access_defaults(config: ClusterConfig, *, is_server: bool) -> AccessDefaults:
    """Return the access settings in a node's configuration."""
    acl_policy = config.acl_default_policy if config.acl_enabled else ""
    return AccessDefaults(is_server, acl_policy, config.default_intention_policy)


def differences(agents: Mapping[str, AccessDefaults]) -> list[dict[str, str]]:
    """Return the settings of each node that differ from the strictest ones among the servers."""
    servers = [agent for agent in agents.values() if agent.is_server]
    if not servers:
        return []
    expected = strictest(servers)
    return [
        {"Node": node, "Setting": setting, "Value": value}
        for node, agent in sorted(agents.items())
        for setting, value in differing(agent, expected)
    ]


def strictest(servers: Collection[AccessDefaults]) -> AccessDefaults:
    """Return the strictest value of each setting among some servers."""
    return AccessDefaults(
        True,
        max((server.acl_policy for server in servers), key=_strictness),
        max((server.intention_policy for server in servers), key=_strictness),
    )


def _strictness(policy: str) -> tuple[bool, bool]:
    return policy == "deny", bool(policy)


def differing(agent: AccessDefaults, server: AccessDefaults) -> Iterator[tuple[str, str]]:
    """Yield the settings and values in which an agent differs from a server. A client follows its ACL policy."""
    if server.acl_policy and not agent.acl_policy:
        yield ACL_ENABLED, "false"
    elif agent.is_server and (agent.acl_policy, server.acl_policy) == ("allow", "deny"):
        yield ACL_POLICY, "allow"
    if agent.intention_policy != server.intention_policy:
        yield INTENTION_POLICY, "allow" if agent.intention_policy == "allow" else "deny"


def describe(setting: str, value: str) -> tuple[str, str]:
    """Return the effect of an agent's differing setting, and the remedy."""
    if setting == ACL_ENABLED:
        return (
            "ACLs are disabled, although a server has them enabled. Tokens are ignored there: a server allows "
            "every request, and its client agents let anyone read the catalog",
            "enable ACLs in the agent's configuration (acl_enabled, or Consul's acl.enabled), and restart it",
        )
    remedy = f"run `lictor settings set {setting} VALUE`, and remove other values from the agents' configurations"
    if setting == ACL_POLICY:
        effect = f"{setting} is allow, but another server has deny. Requests without a token are allowed there"
        return effect, f"{remedy}. In a Consul configuration, it is acl.default_policy"
    return (
        f"{setting} is {value}, but a server has {'deny' if value == 'allow' else 'allow'}. Sidecars there {value} "
        "calls that no intention matches, whatever other agents report",
        remedy,
    )

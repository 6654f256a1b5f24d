"""Compares a client agent's access settings with those of its servers.

An agent authorizes reads and its sidecars enforce intentions by the agent's own settings. Consul's servers filter
reads themselves, so a client configuration that comes from Consul may lack these settings.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from node.config import ClusterConfig
from node.mesh.access_settings import ACL_ENABLED, INTENTION_POLICY, describe
from node.protocol import HeartbeatReply

log = logging.getLogger("lictor.client")


class AccessSettings:
    """The settings that a client agent was started with, and how they differ from its servers'."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config = config
        self.differing: dict[str, str] = {}
        """The agent's value of each setting that the servers have set differently."""
        self.servers_deny = False
        """Whether the servers' default ACL policy is deny. The agent then applies it too."""
        self.on_acl_policy: Callable[[], None] = lambda: None
        """Called when `servers_deny` changes."""

    def compare(self, reply: HeartbeatReply) -> None:
        """Take the servers' settings from a heartbeat. Servers of older releases send none."""
        config, differing = self._config, {}
        if not reply.default_intention_policy:
            return
        if reply.acl_default_policy and not config.acl_enabled:
            differing[ACL_ENABLED] = "false"
        if reply.default_intention_policy != config.default_intention_policy:
            differing[INTENTION_POLICY] = config.default_intention_policy
        for setting in differing.keys() - self.differing.keys():
            log.warning("on this agent, %s. To fix it, %s", *describe(setting, differing[setting]))
        self.differing = differing
        if self.servers_deny != (servers_deny := reply.acl_default_policy == "deny"):
            if servers_deny and config.acl_enabled and config.acl_default_policy == "allow":
                log.warning("the default ACL policy is deny on the servers, so this agent applies deny, not allow")
            self.servers_deny = servers_deny
            self.on_acl_policy()

    def denial_note(self) -> str:
        """Return why the servers may have denied a request although its token allows it; usually empty."""
        if ACL_ENABLED not in self.differing:
            return ""
        return "On this agent, {}. To fix it, {}".format(*describe(ACL_ENABLED, "false"))

"""Decides whether a host without a join token may join, given what it has proved. Pure.

As in Consul, ``encrypt`` admits any agent, a certificate admits the role that it names, and with ``auto_encrypt`` an
ACL token admits a client agent.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from node.config.settings import SERVER
from node.config.trusted_network import ADVICE
from node.security.join_port.secret import PUBLIC_JOIN_KEY


class Proof(msgspec.Struct, frozen=True):
    """What a host has proved besides `JoinPolicy.key`."""

    certificate: str = ""
    """The role that its TLS certificate is good for; empty if it has none."""
    acl_token: bool = False
    """Whether its ACL token has ``node:write`` for its name."""


@dataclass(frozen=True)
class JoinPolicy:
    """Which hosts a server admits."""

    key: bytes = field(default=b"", repr=False)
    """The key that every such host must prove: derived from ``encrypt``, or public. If empty, none is admitted."""
    certified: bool = False
    """Whether the cluster was bootstrapped with TLS certificates, so that only they admit servers."""
    verifies_clients: bool = False
    """Whether Consul would require a certificate or an ACL token from client agents."""
    auto_encrypt: bool = False
    local_clients: bool = False
    """Whether this is a ``-dev`` server on loopback."""
    trusts_network: bool = False
    cluster_key: bytes = field(default=b"", repr=False)
    """The cluster key that a new server would derive from the same ``encrypt``."""

    def refusal(self, role: str, proof: Proof) -> str:
        """Return why a host may not join in this role; empty if it may."""
        if role == SERVER and self.certified:
            if proof.certificate == SERVER:
                return ""
            return (
                "in this cluster, a server needs a TLS certificate for server.DATACENTER.DOMAIN (cert_file, key_file "
                "and ca_file), or a token from `lictor join-token create -role server`"
            )
        if self.key != PUBLIC_JOIN_KEY:
            return ""
        if role == SERVER:
            missing = "a server cannot join without an `encrypt` key: set the same key on all servers"
            return "" if self.trusts_network else f"{missing}; or, {ADVICE} on all agents"
        if self.local_clients or (self.certified and (proof.certificate or (self.auto_encrypt and proof.acl_token))):
            return ""
        needed = "a TLS certificate from the servers' CA" if self.certified else "an `encrypt` key"
        if self.certified and self.auto_encrypt:
            needed += ", or an acl.tokens.agent with node:write for its name"
        if self.certified and self.verifies_clients:
            return f"a client agent needs {needed}"
        return "" if self.trusts_network else f"a client agent needs {needed}; or, {ADVICE} on all agents"

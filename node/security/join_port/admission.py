"""Decides whether a host without a join token may join, given what it has proved. Pure.

As in Consul, ``encrypt`` admits any agent unless the servers verify certificates. A certificate admits the role that
it names, and with ``auto_encrypt`` an ACL token admits a client agent.
"""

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
    verifies_incoming: bool = False
    """Whether this server has ``encrypt``, certificates and ``verify_incoming``, however the cluster began."""

    @property
    def verifies_servers(self) -> bool:
        """Whether a server needs a certificate, in this datacenter or another."""
        return self.certified or self.verifies_incoming

    def refusal(self, role: str, proof: Proof) -> str:
        """Return why a host may not join in this role; empty if it may."""
        if role == SERVER and self.verifies_servers:
            if proof.certificate == SERVER:
                return ""
            return (
                "in this cluster, a server needs a TLS certificate for server.DATACENTER.DOMAIN (cert_file, key_file "
                "and ca_file), or a token from `lictor join-token create -role server`"
            )
        needs_proof = self.verifies_servers and self.verifies_clients
        if self.key != PUBLIC_JOIN_KEY and not needs_proof:
            return ""
        if role == SERVER:
            missing = "a server cannot join without an `encrypt` key: set the same key on all servers"
            return "" if self.trusts_network else f"{missing}; or, {ADVICE} on all agents"
        has_proof = proof.certificate or (self.auto_encrypt and proof.acl_token)
        if self.local_clients or (self.verifies_servers and has_proof):
            return ""
        needed = "a TLS certificate from the servers' CA" if self.verifies_servers else "an `encrypt` key"
        if self.verifies_servers and self.auto_encrypt:
            needed += ", or an acl.tokens.agent with node:write for its name"
        if needs_proof:
            return f"a client agent needs {needed}, or a token from `lictor join-token create`"
        return "" if self.trusts_network else f"a client agent needs {needed}; or, {ADVICE} on all agents"

"""Checks whether the TLS certificates in a Consul configuration can prove an agent's role when it joins."""

from collections.abc import Callable
from dataclasses import replace

from msgspec.structs import asdict

from node.config.consul.agent import ConsulAgent
from node.config.consul.joining import NEEDS_PROOF, UNVERIFIED
from node.config.settings import SERVER
from node.errors import PkiError
from node.security.tls.consul_certificates import ConsulCertificates

DERIVED_KEYS = "the TLS certificate is not usable, so any host with `encrypt` can derive the keys of a new cluster"


def configured_certificates(agent: ConsulAgent) -> ConsulCertificates | None:
    """Return the agent's certificates without checking them; None if its configuration names none."""
    files = agent.joining.tls_files
    return ConsulCertificates(**asdict(files)) if files is not None else None


def server_verifier(agent: ConsulAgent) -> ConsulCertificates | None:
    """Return a verifying client agent's CA, without its own certificate, which may be unusable."""
    certificates = configured_certificates(agent) if agent.joining.verifies_server else None
    return replace(certificates, cert_file="", key_file="") if certificates is not None else None


def usable_certificates(
    agent: ConsulAgent, warn: Callable[[str], object], *, has_joined: bool = False
) -> ConsulCertificates | None:
    """Return the agent's certificates; None if it has no usable ones. Raises PkiError if it cannot join without.

    A server that ``has_joined`` keeps unusable ones, because their files may be renewed while it runs.
    """
    joining = agent.joining
    if joining.tls is None:
        return None
    certificates = ConsulCertificates(**asdict(joining.tls))
    try:
        role = certificates.own_role()
        if agent.server and role != SERVER:
            raise PkiError(f"{certificates.cert_file} is not a certificate for {certificates.server_name}")
        if agent.server and not certificates.checks_server_name():
            warn(
                f"any certificate from {certificates.ca} admits a server, as in Consul: give the servers "
                f"certificates for {certificates.server_name}, and set verify_server_hostname"
            )
    except PkiError as error:
        if has_joined:
            warn(f"no server can join through this one until its TLS certificate is usable: {error}")
            return certificates
        if joining.secret and agent.server:
            unverified = UNVERIFIED if joining.tls.verify_server_hostname else DERIVED_KEYS
            warn(f"{unverified}: {error}")
        elif joining.secret or joining.token_file or joining.trusts_network or joining.bootstrap_expect == 1:
            warn(f"the TLS certificates are not used for joining: {error}")
        else:
            raise PkiError(f"the TLS certificates cannot be used: {error}. Without them, {NEEDS_PROOF}") from None
        return None
    return certificates

"""Keeps leaves within an external CA's name constraints (RFC 5280, 4.2.1.10).

One forbidden name makes a whole certificate invalid, so Lictor leaves out those that it adds and nobody needs.
"""

import re
from collections.abc import Iterable
from functools import lru_cache

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from msgspec.structs import replace

from node.host.x509 import LONG_SKEW, certificate_builder, extension_of
from node.security.ca.bundles import parse_bundle, to_pem
from node.security.ca.paths import InvalidPath, build_path
from node.security.ca.policy import LeafPlan
from node.security.ca.signing import general_name, new_key
from raftstate.clock import utc_now

_HOSTNAME = re.compile(r"[\w-]+(\.[\w-]+)+", re.ASCII)


def forbidden_hosts(chain_pem: str, hosts: Iterable[str]) -> list[str]:
    """Return the DNS names, wildcards and IP addresses that a chain does not permit."""
    constraints = _constraints_of(chain_pem)
    return [host for host in hosts if not all(_permits(item, host) for item in constraints)]


def fit_leaf(plan: LeafPlan, chain_pem: str) -> LeafPlan:
    """Return a leaf with those of its optional hosts that a chain permits, and with a permitted common name.

    If a certificate has no DNS name, OpenSSL takes a common name such as ``api.v2`` for one. An instance keeps its
    common name, which Envoy's RBAC matches: its sidecar presents no external chain.
    """
    forbidden = forbidden_hosts(chain_pem, plan.optional_hosts)
    plan = replace(plan, optional_hosts=tuple(host for host in plan.optional_hosts if host not in forbidden))
    name = plan.common_name
    if not plan.instance and _HOSTNAME.fullmatch(name) and forbidden_hosts(chain_pem, [name]):
        return replace(plan, common_name_prefix="service ")
    return plan


@lru_cache(maxsize=4)
def _constraints_of(chain_pem: str) -> tuple[x509.NameConstraints, ...]:
    certificates = parse_bundle(chain_pem.encode()) if chain_pem else []
    return tuple(filter(None, (extension_of(item, x509.NameConstraints) for item in certificates)))


@lru_cache(maxsize=4096)
def _permits(constraints: x509.NameConstraints, host: str) -> bool:
    """Ask OpenSSL, with a throwaway CA that has these constraints. So any node can tell, without the CA's key."""
    key = new_key()
    issuer = x509.Name.from_rfc4514_string("CN=Constraints")
    validity = utc_now() - LONG_SKEW, utc_now() + LONG_SKEW
    anchor = (
        certificate_builder(issuer, issuer, key.public_key(), validity, ca=True)
        .add_extension(constraints, critical=True)
        .sign(key, hashes.SHA256())
    )
    leaf = (
        certificate_builder(x509.Name([]), issuer, key.public_key(), validity, ca=False)
        .add_extension(x509.SubjectAlternativeName([general_name(host)]), critical=True)
        .sign(key, hashes.SHA256())
    )
    try:
        build_path(key, to_pem([leaf]), [], anchor)
    except InvalidPath:
        return False
    return True

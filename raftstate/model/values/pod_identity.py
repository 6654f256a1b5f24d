"""The mesh identities of Kubernetes service accounts, and the mesh names of Services.

Kubernetes' names have no underscores, so that character separates their parts. The namespace of a SPIFFE ID is not
used, because stored intentions and issued certificates have these names.
"""

import hashlib
import re
from collections.abc import Mapping
from typing import NamedTuple, override

IDENTITY_PREFIX = "k8s_"
IDENTITY_CHARS_MAX = 200
_LABEL = "[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
_REFERENCE = re.compile(rf"({_LABEL})/({_LABEL}(?:\.{_LABEL})*)")
_IDENTITY = re.compile(rf"{IDENTITY_PREFIX}({_LABEL})_({_LABEL}(?:_{_LABEL})*)")
_MESH_NAME = re.compile(rf"{_LABEL}_{_LABEL}")
_IN_TEXT = re.compile(rf"(?<![\w/.=-]){IDENTITY_PREFIX}[\w-]+")
_PINNED = re.compile(r"[a-z0-9]([a-z0-9_-]{0,239}[a-z0-9])?")
_SIDECAR_SUFFIX = "-sidecar-proxy"

Pins = Mapping[str, str]
"""The service accounts of one namespace that have another identity than their own, each with that service's name."""


class Account(NamedTuple):
    """A service account."""

    namespace: str
    name: str

    @override
    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    @property
    def identity(self) -> str:
        """Its own identity. A digest ends one that is too long, or that another account's sidecars are named."""
        identity = f"{IDENTITY_PREFIX}{self.namespace}_{self.name.replace('.', '_')}"
        if len(identity) <= IDENTITY_CHARS_MAX and not identity.endswith(_SIDECAR_SUFFIX):
            return identity
        digest = hashlib.sha256(str(self).encode()).hexdigest()[:32]
        return f"{identity[:IDENTITY_CHARS_MAX]}__{digest}"

    def identity_under(self, pins: Pins) -> str:
        """Return the identity that its pods get at login."""
        return pins.get(self.name) or self.identity


def parse_account(reference: str) -> Account | None:
    """Parse ``NAMESPACE/ACCOUNT``; None for any other text."""
    match = _REFERENCE.fullmatch(reference)
    return Account(match[1], match[2]) if match else None


def account_of(identity: str) -> Account | None:
    """Return the account whose own identity this is; None for any other name, and for one with a digest."""
    match = _IDENTITY.fullmatch(identity)
    if match is None or identity.endswith(_SIDECAR_SUFFIX):
        return None
    return Account(match[1], match[2].replace("_", "."))


def is_pod_identity(service: str) -> bool:
    """Whether a name has the prefix that is reserved for service accounts."""
    return service.lower().startswith(IDENTITY_PREFIX)


def pin_problem(name: str) -> str:
    """Return why an account cannot be pinned to a name, or ``""``."""
    if is_pod_identity(name):
        return f"the prefix {IDENTITY_PREFIX} is reserved for the accounts' own identities"
    return "" if _PINNED.fullmatch(name) else "the name must have only lower-case letters, digits, - and _"


def display_name(service: str) -> str:
    """Return a service's name as operators write it."""
    return str(account_of(service) or service)


def with_display_names(text: str) -> str:
    """Return a message with each identity in it as `display_name` shows it."""
    return _IN_TEXT.sub(lambda match: display_name(match[0]), text)


def own_identity(reference: str) -> str:
    """Translate ``NAMESPACE/ACCOUNT[:INSTANCE]`` as if nothing were pinned. Any other reference is unchanged."""
    name, colon, instance = reference.strip().partition(":")
    account = parse_account(name)
    return account.identity + colon + instance if account else reference


def mesh_name(namespace: str, service: str) -> str:
    """Return the name by which hosts call a Service."""
    return f"{service}_{namespace}"


def may_be_mesh_name(name: str) -> bool:
    """Whether a name has the form of a `mesh_name`."""
    return _MESH_NAME.fullmatch(name) is not None

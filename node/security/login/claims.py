"""Maps a token's claims to the values and lists that binding rule selectors use. Pure.

Source: Consul's ``ClaimMappings`` and ``ListClaimMappings``. A claim is selected by name or by JSON pointer (RFC
6901). Strings, booleans and numbers become strings, and numbers lose their fractional part.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from node.errors import Refused
from raftstate.model.rows.auth_method import KUBERNETES, AuthMethod, MethodConfig
from raftstate.model.values.pods import BoundPod


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of a token's bearer, as binding rules see it."""

    values: dict[str, str] = field(default_factory=dict)
    """By name. A missing claim has an empty value, so that it can still be interpolated."""
    lists: dict[str, list[str]] = field(default_factory=dict)
    missing: frozenset[str] = frozenset()
    """The names of values whose claims the bearer lacks."""
    prefix: str = "value"
    """The prefix of `values` in binding rules, as in ``value.NAME``."""
    pod: BoundPod | None = None
    subject: str = field(default="", compare=False)
    """The ``sub`` claim, for the audit log. Binding rules see it only if it is mapped."""

    @property
    def claims(self) -> dict[str, str]:
        """The subject and the values, for the audit log."""
        is_mapped = self.subject in ("", *self.values.values())
        return self.values if is_mapped else {"sub": self.subject} | self.values

    def selectable(self) -> dict[str, Any]:
        """Return the row that selectors are evaluated against; ``"team" in value`` tests whether the claim exists."""
        values = {name: self.values[name] for name in self.values.keys() - self.missing}
        return {self.prefix: values} | ({"list": self.lists} if self.prefix == "value" else {})


def service_account(namespace: str, name: str, uid: str, pod: BoundPod | None = None, identity: str = "") -> Identity:
    """Return the identity of a Kubernetes service account. ``identity`` is its name in the mesh."""
    values = {"namespace": namespace, "name": name, "uid": uid, "identity": identity}
    return Identity(values, prefix="serviceaccount", pod=pod)


def empty_identity(method: AuthMethod) -> Identity:
    """Return an identity with all the names that the method's binding rules may use, and no values."""
    return service_account("", "", "") if method.type == KUBERNETES else _without_claims(method.config)


def _without_claims(config: MethodConfig) -> Identity:
    values = dict.fromkeys(config.claim_mappings.values(), "")
    return Identity(values, {name: [] for name in config.list_claim_mappings.values()})


def identity_of(claims: dict[str, Any], config: MethodConfig) -> Identity:
    """Return the identity for these claims. Raises Refused for a claim that is not a string or a list of strings."""
    identity = _without_claims(config)
    present = set()
    for claim, name in config.claim_mappings.items():
        if (value := _claim(claims, claim)) is not None:
            identity.values[name] = _text(value, claim)
            present.add(name)
    for claim, name in config.list_claim_mappings.items():
        if (value := _claim(claims, claim)) is not None:
            items = value if isinstance(value, list) else [value]  # some providers unwrap single-item lists
            identity.lists[name] = [text for text in (_text(item, claim) for item in items) if text]
    subject = sub if isinstance(sub := claims.get("sub"), str) else ""
    return Identity(identity.values, identity.lists, frozenset(identity.values.keys() - present), subject=subject)


def _claim(claims: Any, name: str) -> Any:
    if not name.startswith("/"):
        return claims.get(name)
    for part in name[1:].split("/"):
        key = part.replace("~1", "/").replace("~0", "~")
        if isinstance(claims, dict):
            claims = claims.get(key)
        elif isinstance(claims, list) and key.isascii() and key.isdigit() and len(key) < 6 and int(key) < len(claims):
            claims = claims[int(key)]
        else:
            return None
    return claims


def _text(value: Any, claim: str) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return str(int(value))
    raise Refused(f"the claim {claim[:80]!r} is not a string, a number or a boolean", http_status=403)

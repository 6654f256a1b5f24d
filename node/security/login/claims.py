"""Maps a token's claims to the values and lists that binding rule selectors use. Pure.

Source: Consul's ``ClaimMappings`` and ``ListClaimMappings``. A claim is selected by name or by JSON pointer (RFC
6901). Strings, booleans and numbers become strings, and numbers lose their fractional part.
"""

from dataclasses import dataclass, field, replace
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
    referenced: tuple[str, ...] = ()
    """The mapped claims that the provider has replaced by a reference (OpenID Connect Core, section 5.6.2)."""
    withheld: frozenset[tuple[str, str]] = frozenset()
    """The fields that `referenced` claims are mapped to, such as ``("list", "groups")``."""
    omitted_lists: frozenset[str] = field(default=frozenset(), compare=False)
    """The names of lists whose claims the provider has not sent."""

    @property
    def claims(self) -> dict[str, str]:
        """The subject and the values, for the audit log."""
        is_mapped = self.subject in ("", *self.values.values())
        return self.values if is_mapped else {"sub": self.subject} | self.values

    def describe_references(self) -> str:
        """Explain why binding rules do not see some claims; empty if they see all."""
        if not self.referenced:
            return ""
        return (
            f"the provider sent only a reference for {', '.join(map(repr, self.referenced))}, as Entra ID does above "
            "200 groups: have it send only the groups that are assigned to the application"
        )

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
    omitted_lists = set(identity.lists)
    for claim, name in config.list_claim_mappings.items():
        if (value := _claim(claims, claim)) is not None:
            items = value if isinstance(value, list) else [value]  # some providers unwrap single-item lists
            identity.lists[name] = [text for text in (_text(item, claim) for item in items) if text]
            omitted_lists.discard(name)
    subject = sub if isinstance(sub := claims.get("sub"), str) else ""
    missing = frozenset(identity.values.keys() - present)
    mapped = dict.fromkeys([*config.claim_mappings, *config.list_claim_mappings])
    referenced = tuple(claim for claim in mapped if _is_referenced(claims, claim))
    withheld = {("value", name) for claim, name in config.claim_mappings.items() if claim in referenced}
    withheld |= {("list", name) for claim, name in config.list_claim_mappings.items() if claim in referenced}
    return replace(
        identity,
        missing=missing,
        subject=subject,
        referenced=referenced,
        withheld=frozenset(withheld),
        omitted_lists=frozenset(omitted_lists),
    )


def _is_referenced(claims: dict[str, Any], name: str) -> bool:
    if _claim(claims, name) is not None:
        return False
    if name in ("groups", "/groups") and claims.get("hasgroups"):  # Entra ID's form for tokens in a URL
        return True
    references = claims.get("_claim_names")
    return isinstance(references, dict) and _claim(references, name) is not None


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

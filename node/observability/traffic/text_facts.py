"""Finds facts in what is reported only as text. Pure.

This is the only module that parses the text of a report, and it does so only where a report lacks the fact. Examples
are a health check's output, and an error that reaches the caller's proxy as text: an agent's error for an upstream,
and a terminating gateway's for an external service.
"""

import re
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from raftstate.model.proxy.local_sidecars import SHARED_NOTE
from raftstate.model.proxy.observations import FailureStreak
from raftstate.model.proxy.request_tests import RESET_MARKER
from raftstate.model.proxy.sidecar_facts import SidecarFacts, split_flags
from raftstate.model.proxy.traffic import (
    NO_CAUSE,
    PeerCause,
    Refusal,
    RefusalCause,
    RefusalKind,
)
from raftstate.model.proxy.transparent import DIALED_WITHOUT_SIDECAR, NAMESPACE_NOTE
from raftstate.model.rows.catalog import ENVOY_NOTE, Check

_NO_DESCRIPTORS = re.compile(r"\S+: Too many open files( in system)?")
_REVOKED = "our own identity is revoked: "
_REFUSAL_PHRASES = {
    " refused: denied: ": RefusalKind.DENIED,
    " refused: app-down: ": RefusalKind.APP_DOWN,
    DIALED_WITHOUT_SIDECAR: RefusalKind.DIALED_INSTANCE,
    " has no instance": RefusalKind.NO_INSTANCE,
    " has no healthy instance": RefusalKind.UNHEALTHY,
    " cannot be reached: Connection refused": RefusalKind.REFUSED,
    "keys are unavailable": RefusalKind.NO_KEYS,
    "a permission that denies": RefusalKind.DENY_PERMISSION,
}


def refusal_kind(text: str) -> str:
    """Return the `RefusalKind` for the description of a rejection; empty if unknown."""
    return next((kind for phrase, kind in _REFUSAL_PHRASES.items() if phrase in text), "")


def lacks_descriptors(check: Check) -> bool:
    """Whether a health check could not run for a lack of descriptors. Only its output says so.

    The output of a check that has run is the application's response or the script's, and may have any text.
    """
    return check.type != "ttl" and _NO_DESCRIPTORS.fullmatch(check.output) is not None


def _is_denial_by_ports(text: str) -> bool:
    return any(f"): it {verb} port" in text for verb in ("allows only", "denies"))


def completed_streak(streak: FailureStreak) -> FailureStreak:
    """Add the `RefusalKind`, if the proxy did not know it."""
    if streak.refusal_kind is UNSET:
        return replace(streak, refusal_kind=refusal_kind(streak.sample))
    return streak


class Rejection(NamedTuple):
    """What the diagnosis knows of a rejected call."""

    code: str
    kind: str
    """A `RefusalKind`; empty if none applies."""
    detail: str
    entry: tuple[str, ...]
    peer_cause: str
    """A `PeerCause`; empty if none applies."""
    limit: str
    """For a circuit breaker: the limit that was reached."""

    @property
    def is_injected(self) -> bool:
        """Whether a ``request-tests`` entry has reset the call."""
        return self.peer_cause == PeerCause.INJECTED


def rejection(refusal: Refusal, reported: RefusalCause) -> Rejection:
    """Complete a reported cause with the facts that only its text has."""
    code = refusal.reason or "denied"
    cause = reported
    if reported == NO_CAUSE:
        code, cause = _cause_in(code, refusal.text)
    kind = refusal_kind(reported.detail or refusal.text) if reported.kind is UNSET else reported.kind
    detail = cause.detail.rstrip(".")
    peer_cause = reported.peer_cause or _peer_cause_in(kind, detail)
    return Rejection(code, kind, detail, cause.entry, peer_cause, cause.detail.removeprefix("has "))


def _peer_cause_in(kind: str, detail: str) -> str:
    if detail.endswith(RESET_MARKER):
        return PeerCause.INJECTED.value
    return PeerCause.PORTS.value if kind == RefusalKind.DENIED and _is_denial_by_ports(detail) else ""


def _cause_in(code: str, text: str) -> tuple[str, RefusalCause]:
    """Return the reason code and the cause for the description of a rejection."""
    text = text.rstrip(".")
    if code == "limited":
        _, separator, entry = text.rpartition(", by ")
        kind, _, name = entry.partition(" ")
        return code, RefusalCause(entry=(kind, name.strip("'"))) if separator else NO_CAUSE
    if code not in ("unavailable", "revoked"):
        return code, NO_CAUSE
    detail = text.rpartition("no instance: ")[2]
    return "revoked" if detail.startswith(_REVOKED) else code, RefusalCause(detail.removeprefix(_REVOKED))


def facts_in_notes(notes: str) -> SidecarFacts:
    """Return how a sidecar runs, from the notes of its check. An agent of 0.5.0 has saved nothing else."""
    flags = split_flags(notes.removeprefix(NAMESPACE_NOTE)) if notes.startswith(NAMESPACE_NOTE) else ()
    return SidecarFacts(notes == ENVOY_NOTE, notes == SHARED_NOTE, flags)

"""Reason codes for what is reported only as text. Pure.

Releases before 0.4.0 send no codes, and 0.5.0 only some. This is the only diagnostic module that reads message text.
Current releases need it only for a health check's output, for a circuit breaker's limit, and for what a mux frame
carries as text: an injected reset, and the details of a denial in another cluster.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from node.errors import NO_LINK, OTHER_CLUSTER, NoLink, OtherCluster
from raftstate.entries.flat_plan import UPGRADE
from raftstate.model.proxy.local_sidecars import CANNOT_START, LACKS_TOKEN, PORT_CONFLICT, SHARED_NOTE
from raftstate.model.proxy.observations import ABANDONED, ProxyObservations
from raftstate.model.proxy.request_tests import RESET_MARKER
from raftstate.model.proxy.sidecar_facts import DownReason, SidecarFacts, split_flags
from raftstate.model.proxy.traffic import (
    CONNECT_FAILED,
    INJECTED_FAULT,
    NO_CAUSE,
    NO_RESPONSE,
    SERVER_ERROR,
    Refusal,
    RefusalCause,
    RefusalKind,
)
from raftstate.model.proxy.transparent import DIALED_WITHOUT_SIDECAR, NAMESPACE_NOTE, NOT_ATTACHED
from raftstate.model.rows.catalog import ENVOY_NOTE, Check
from raftstate.model.values.wording import HUNG, KEEPS_SERVING

Entries = Mapping[tuple[str, str], Mapping[str, Any]]
"""Configuration entries by kind and name."""
_FAILURE_PHRASES = (
    ("on purpose", INJECTED_FAULT),
    ("took no connection", CONNECT_FAILED),
    (" answered 5", SERVER_ERROR),
    ("gave no whole answer", ABANDONED),
    ("did not answer", NO_RESPONSE),
)
_WORDING = (
    (" took no connection", " did not accept the connection"),
    (" gave no usable answer", " sent an invalid response"),
    (" gave no whole answer", " did not complete its response"),
    (" did not answer in time", " did not respond in time"),
    (" answered with ", " responded with "),
    (" answered ", " responded with "),
)
_NO_DESCRIPTORS = re.compile(r"\S+: Too many open files( in system)?")
_REVOKED = "our own identity is revoked: "
_DOWN_PHRASES = {
    PORT_CONFLICT: DownReason.PORT_TAKEN,
    CANNOT_START: DownReason.START_FAILED,
    LACKS_TOKEN: DownReason.NO_TOKEN,
    HUNG: DownReason.HUNG,
    NOT_ATTACHED: DownReason.DETACHED,
    KEEPS_SERVING: DownReason.STILL_SERVING,
}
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
_LINK_PHRASES = {NO_LINK: NoLink.link_reason, OTHER_CLUSTER: OtherCluster.link_reason}


def refusal_kind(text: str) -> str:
    """Return the `RefusalKind` for the description of a rejection; empty if unknown. For proxies up to 0.5.0."""
    return next((kind for phrase, kind in _REFUSAL_PHRASES.items() if phrase in text), "")


def lacks_descriptors(check: Check) -> bool:
    """Whether a health check could not run for a lack of descriptors. All releases store that only as its output.

    The output of a check that has run is the application's response or the script's, and may have any text.
    """
    return check.type != "ttl" and _NO_DESCRIPTORS.fullmatch(check.output) is not None


def link_reason(text: str) -> str:
    """Return the reason code for the error of a link; empty if it is unknown. For servers up to 0.5.0."""
    return next((code for phrase, code in _LINK_PHRASES.items() if phrase in text), "")


def needs_upgrade(error: str) -> bool:
    """Whether the error of a listener is that its gateway runs release 0.3.0."""
    return UPGRADE in error


def is_exact_denial(text: str, source: str, service: str) -> bool:
    """Whether a sidecar's reason for a denial, which has Consul's format, names an intention for just this pair."""
    return f"DENY {source} => {service} (" in text


def is_denial_by_ports(text: str) -> bool:
    """Whether a sidecar's reason for a denial is the ``Ports`` of an intention."""
    return any(f"): it {verb} port" in text for verb in ("allows only", "denies"))


def failure_reason(text: str) -> str:
    """Return the reason code for the description of a failure; empty if it is unknown."""
    return next((code for phrase, code in _FAILURE_PHRASES if phrase in text), "")


def failure_text(text: str) -> str:
    """Return the description of a failure for display. Proxies report it in the words that older agents look for."""
    return next((text.replace(old, new, 1) for old, new in _WORDING if old in text), text)


class Rejection(NamedTuple):
    """What the diagnosis knows of a rejected call, whichever release has reported it."""

    code: str
    kind: str
    """A `RefusalKind`; empty if none applies."""
    detail: str
    entry: tuple[str, ...]
    is_injected: bool
    limit: str
    """For a circuit breaker: the limit that was reached."""


def rejection(refusal: Refusal, reported: RefusalCause) -> Rejection:
    """Complete a reported cause with the facts that only its text has."""
    code = refusal.reason or "denied"
    cause = reported
    if reported == NO_CAUSE:
        code, cause = _cause_in(code, refusal.text)
    kind = reported.kind or refusal_kind(reported.detail or refusal.text)
    detail = cause.detail.rstrip(".")
    return Rejection(
        code, kind, detail, cause.entry, detail.endswith(RESET_MARKER), cause.detail.removeprefix("has ")
    )


def with_refusal_kinds(observed: ProxyObservations) -> ProxyObservations:
    """Give each failure its `RefusalKind`. For proxies up to 0.5.0."""
    failures = (
        replace(item, refusal_kind=item.refusal_kind or refusal_kind(item.sample) or UNSET)
        for item in observed.failures
    )
    return replace(observed, failures=tuple(failures))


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


def tests_entry(text: str) -> str:
    """Return the name of the last ``request-tests`` entry in the description of a sidecar's tests."""
    return text.rpartition("request-tests ")[2].strip("'")


def facts_in_notes(notes: str) -> SidecarFacts:
    """Return how a sidecar runs, from the notes of its check. For agents up to 0.5.0."""
    flags = split_flags(notes.removeprefix(NAMESPACE_NOTE)) if notes.startswith(NAMESPACE_NOTE) else ()
    return SidecarFacts(notes == ENVOY_NOTE, notes == SHARED_NOTE, flags)


def sidecar_facts(check: Check) -> SidecarFacts:
    """Return how a sidecar runs and why it is down, from the text of its check. For agents up to 0.5.0."""
    reason = next((code for phrase, code in _DOWN_PHRASES.items() if phrase in check.output), DownReason.UNKNOWN)
    return replace(facts_in_notes(check.notes), down_reason=reason)

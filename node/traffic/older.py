"""Compatibility with proxies and agents of releases before 0.4.0. Pure.

They ignore some settings, and report causes only as text. This is the only diagnostic module that reads message text.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from raftstate.chain.kinds.request_limits import REQUEST_LIMITS
from raftstate.chain.kinds.request_tests import REQUEST_TESTS
from raftstate.model.observations import ABANDONED
from raftstate.model.traffic import CONNECT_FAILED, INJECTED_FAULT, NO_CAUSE, NO_RESPONSE, SERVER_ERROR, RefusalCause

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
_REVOKED = "our own identity is revoked: "


def failure_reason(text: str) -> str:
    """Return the reason code for the description of a failure; empty if it is unknown."""
    return next((code for phrase, code in _FAILURE_PHRASES if phrase in text), "")


def failure_text(text: str) -> str:
    """Return the description of a failure for display. Proxies report it in the words that older agents look for."""
    return next((text.replace(old, new, 1) for old, new in _WORDING if old in text), text)


def refusal(code: str, text: str) -> tuple[str, RefusalCause]:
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


def older_sidecars(sidecars: Iterable[Mapping[str, Any]]) -> Iterator[tuple[str, str]]:
    """Yield the node and instance of each sidecar that does not report its configuration state."""
    return ((sidecar["Node"], sidecar["Instance"]) for sidecar in sidecars if _is_older(sidecar))


def unapplied_settings(sidecars: Iterable[Mapping[str, Any]], entries: Entries) -> Iterator[tuple[str, str, str]]:
    """Yield service, node and a message for each sidecar that ignores configured rate limits or request tests.

    Only agents of an older release fail to report their sidecars' configuration state. Newer agents report the
    settings that an older sidecar ignores.
    """
    for sidecar in sidecars:
        is_older = _is_older(sidecar) and not sidecar["Trouble"] and sidecar.get("Dependencies") is None
        if is_older and (configured := " and ".join(_configured_kinds(sidecar["Service"], entries))):
            where = f"{sidecar['Instance']} on {sidecar['Node']}, which runs an older release of Lictor"
            yield sidecar["Service"], sidecar["Node"], f"{configured}: not applied by {where}"


def _is_older(sidecar: Mapping[str, Any]) -> bool:
    return bool(sidecar["Ready"]) and sidecar.get("Configuration") == "" and sidecar.get("Connected") is not False


def _configured_kinds(service: str, entries: Entries) -> Iterator[str]:
    if entries.get(("service-defaults", service), {}).get("RateLimits"):
        yield f"RateLimits of service-defaults {service!r}"
    for kind in (REQUEST_LIMITS.name, REQUEST_TESTS.name):
        if (kind, service) in entries:
            yield f"{kind} {service!r}"

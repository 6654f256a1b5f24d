"""The remedies that both ``lictor why`` and ``lictor status`` suggest. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from raftstate.model.clusters import split_qualified_name
from raftstate.model.traffic import UNREACHABLE, UNRESPONSIVE

CLOCK_REMEDY = "correct that host's clock, preferably with NTP"
ENVOY_ERRORS_REMEDY = (
    "check that the application is running and listens on its registered port, and check its log and Envoy's log"
)
"""The remedy for failing calls to a service behind Envoy, which cannot be tapped."""
EGRESS_REMEDY = (
    "check the external service, its settings in the terminating-gateway entry, and any -forward-proxy "
    "flags; see docs/tasks/egress.md"
)
EGRESS_RESPONSE_REMEDY = f"if it expects TLS, set its CAFile and SNI; otherwise {EGRESS_REMEDY}"
"""For an external service that accepts connections, but sends no valid response."""
PATH_REMEDY = "check the logs of the sidecars and gateways on the path, and that no firewall blocks their ports"
"""What ``lictor why`` advises if the only other remedy is to run it."""


def tests_remedy(service: str) -> str:
    """Return how to stop a service's fault injection and mirroring, by deleting its ``request-tests`` entry."""
    return f"to stop the test early: lictor config delete -kind request-tests -name {shlex.quote(service)}"


def limit_remedy(entry: Sequence[str]) -> str:
    """Return how to raise a rate limit. ``entry``: the kind and name of its entry, if known."""
    command = f": lictor config read -kind {shlex.quote(entry[0])} -name {shlex.quote(entry[-1])}" if entry else ""
    return f"if the limit is too low, raise it{command}"


def app_down_remedy(service: str) -> str:
    """Return the remedy for an application that its sidecar cannot connect to."""
    return (
        "start the application, and check that it listens on the registered port and that no firewall blocks that "
        f"port: lictor catalog instances {shlex.quote(service)}"
    )


def ejection_remedy(cause: str, service: str, instance: str) -> str:
    """Return the remedy for an instance that was ejected because calls do not reach it; empty for other causes."""
    if cause not in (UNRESPONSIVE, UNREACHABLE):
        return ""
    processes = "its sidecar" if cause == UNRESPONSIVE else "its application and sidecar"
    remedy = f"check that the host of {instance} and {processes} are up, and that no firewall blocks the path"
    return f"{remedy}; also check any mesh gateways" if split_qualified_name(service)[1] else remedy


class WhyRemedy(str):
    """A remedy that includes the advice to run ``lictor why``. It is serialized as its text.

    String operations return a plain ``str``, so use `join_remedies` to extend a remedy that may be one of these.
    """

    other_advice: str
    """The rest of the remedy; empty if there is nothing else."""

    def __new__(cls, text: str, other_advice: str = "") -> WhyRemedy:
        remedy = super().__new__(cls, text)
        remedy.other_advice = other_advice
        return remedy


def why_remedy(source: str, destination: str) -> str:
    """Return the advice to diagnose the calls between two services."""
    return WhyRemedy(f"lictor why {shlex.quote(source)} {shlex.quote(destination)}")


def join_remedies(first: str, second: str, lead_in: str = "") -> str:
    """Return two remedies as one. ``lead_in`` introduces the second, as in ``"if so: "``."""
    text = f"{first}; {lead_in}{second}"
    if not isinstance(first, WhyRemedy) and not isinstance(second, WhyRemedy):
        return text
    first, second = _other_advice(first), _other_advice(second)
    return WhyRemedy(text, "; ".join(filter(None, (first, second and lead_in + second))))


def without_why(remedy: str) -> str:
    """Return a remedy for ``lictor why`` to print: without the advice to run that command."""
    return (remedy.other_advice or PATH_REMEDY) if isinstance(remedy, WhyRemedy) else remedy


def _other_advice(remedy: str) -> str:
    return remedy.other_advice if isinstance(remedy, WhyRemedy) else remedy

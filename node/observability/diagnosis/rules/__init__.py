"""The rules: pure functions from the evidence to findings.

A rule reports all that it sees. It never looks at another rule's findings: the catalog says what explains what.

Besides what ``docs/reference/errors.md`` lists, no rule detects:

- a firewall that drops a sidecar's responses to its own application, or one on an upstream port outside the agent's
  network namespace
- redirect loops, clients that are left on an old port, and HTTP/2 clients that learn a header limit and never send
  their request
- idle timeouts that close needed streams, and long-lived connections that the application closes
- a moving ``MaxConnections`` queue, and clients that are dropped as too slow
- a TCP client that says goodbye when it gives up, as TLS does
- behind Envoy: moved upstreams, descriptor limits, timeouts after the headers, and a frozen Envoy that shares its
  ports with a second
"""

from collections.abc import Callable, Iterable

from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from raftstate.model.values.suggestions import nearest

Rule = Callable[[Evidence], Iterable[Finding]]
RULES: list[Rule] = []
EXPIRY_WARNING_S = 7 * 86400.0
"""How long before a certificate or a token expires to warn about it."""


def rule(function: Rule) -> Rule:
    """Register a rule that holds for any evidence, even if ACLs hide a part of it."""
    RULES.append(function)
    return function


def complete_rule(function: Rule) -> Rule:
    """Register a rule that runs only on complete evidence, because it concludes something from what is absent."""
    RULES.append(lambda evidence: function(evidence) if evidence.is_complete else ())
    return function


def percent(share: float) -> str:
    """Format a fraction as a percentage, up to 100."""
    return f"{min(share, 1.0) * 100:.0f} %"


def duration(seconds: float) -> str:
    """Format a duration in its largest sensible unit."""
    whole = int(seconds)
    if whole < 120:
        return f"{whole} s"
    return f"{whole // 60} min" if whole < 7200 else f"{whole // 3600} h"


def one_line(text: str) -> str:
    """Collapse line breaks and repeated spaces."""
    return " ".join(text.split())


def suggestion(name: str, known: Iterable[str]) -> str:
    """Return the start of a remedy that suggests the nearest known name; empty if none is near."""
    closest = nearest(name, known)
    return f"did you mean {closest}? Otherwise, " if closest else ""

"""Synthetic ``/v1/mesh/traffic`` responses for a shop and for hundreds of services."""

import math
import random
import time
from datetime import UTC, datetime, timedelta
from typing import Any

from node.observability.traffic.history import STEP_S, STEPS, HistoryPoint, ServiceHistory

Pair = dict[str, Any]

NOBODY = {"Reason": "", "IntentionID": "", "Text": ""}
DENIED = "No intention allows it, and the default policy denies."


def time_text(ago_s: float) -> str:
    """Return the moment so many seconds ago."""
    return (datetime.now(UTC) - timedelta(seconds=ago_s)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def pair(source: str, destination: str, calls: float, p99_ms: float = 0.0, errors: float = 0.0) -> Pair:
    """Return a pair whose calls are let through, with so many calls and errors each second."""
    return {
        "Source": source, "Destination": destination, "Protocol": "http" if p99_ms else "tcp",
        "CallsPerSecond": calls, "ErrorsPerSecond": errors, "RefusalsPerSecond": 0.0, "Active": round(calls / 9),
        "P50Ms": round(p99_ms / 6, 2), "P99Ms": p99_ms,
        "Calls": round(calls * 5400), "Errors": round(errors * 5400), "Refusals": 0,
        "LastCall": time_text(0.2), "LastRefusal": "", "RefusedBy": NOBODY,
        "Audited": 0, "LastAudited": "", "AuditedBy": NOBODY,
        "RecentCalls": round(calls * 150), "RecentErrors": round(errors * 150),
        "LastError": time_text(0.3) if errors else "", "FailedBy": f"{destination}-1 answered 500" if errors else "",
        "FailureReason": "server-error" if errors else "",
    }  # fmt: skip


def refused(source: str, destination: str, refusals: float, intention: str = "") -> Pair:
    """Return a pair whose calls are refused: by an intention, or for want of one."""
    text = f"The intention {source} → {destination} denies it." if intention else DENIED
    return pair(source, destination, 0.0) | {
        "RefusalsPerSecond": refusals, "Refusals": round(refusals * 300), "LastCall": "",
        "LastRefusal": time_text(0.4), "RefusedBy": {"Reason": "denied", "IntentionID": intention, "Text": text},
    }  # fmt: skip


def audited(source: str, destination: str, calls: float) -> Pair:
    """Return a pair whose calls no intention allows, and which audit mode lets through."""
    return pair(source, destination, calls) | {
        "Audited": round(calls * 300), "LastAudited": time_text(0.4),
        "AuditedBy": {"Reason": "denied", "IntentionID": "", "Text": DENIED},
    }  # fmt: skip


def sidecar(service: str, node: str = "client-1", trouble: str = "") -> dict[str, Any]:
    """Return the state of a service's sidecar."""
    return {
        "Service": service, "Instance": f"{service}-1", "Node": node, "Ready": not trouble,
        "CertificateExpires": time_text(-60 * 3600), "Trouble": trouble, "Intentions": "enforce",
        "Configuration": "present", "LeftOut": [],
    }  # fmt: skip


def traffic(pairs: list[Pair], sidecars: list[dict[str, Any]] | None = None) -> dict[str, Any]:
    """Return the endpoint's answer."""
    return {"Pairs": pairs, "Sidecars": sidecars or [], "Silent": []}


def history(calls_per_s: float) -> ServiceHistory:
    """Return an hour of traffic that ends at this rate, with a burst of errors 20 minutes ago."""
    rng, points = random.Random(1), []
    for age in reversed(range(STEPS)):
        calls = calls_per_s * (1 + 0.18 * math.sin(-age / 17) + rng.uniform(-0.04, 0.04) * bool(age))
        burst = math.exp(-(((age - 40) / 3) ** 2))
        latencies = (4 + rng.random() + 9 * burst, 19 + 6 * rng.random() + 60 * burst) if calls else (0.0, 0.0)
        start = time_text(age * STEP_S + time.time() % STEP_S)
        points.append(HistoryPoint(start, calls, calls * (0.002 + 0.08 * burst), 0.0, *latencies))
    return ServiceHistory(STEP_S, tuple(points), time_text(86400))


def shop() -> dict[str, Any]:
    """Return the traffic of a dozen services, of which one may not call another."""
    pairs = [
        pair("storefront", "catalog", 212.4, 18.2), pair("storefront", "cart", 48.9, 12.5),
        pair("storefront", "search", 96.1, 74.0, errors=2.4), pair("mobile-api", "catalog", 133.0, 16.9),
        pair("mobile-api", "cart", 21.7, 11.8), pair("cart", "checkout", 6.2, 141.0),
        pair("checkout", "payments", 5.9, 320.0, errors=0.5), pair("checkout", "stock", 11.8, 9.1),
        pair("catalog", "stock", 74.3, 8.4), pair("catalog", "catalog-db", 341.0), pair("stock", "stock-db", 86.0),
        pair("payments", "ledger", 5.4, 22.0), refused("reports", "ledger", 1.2),
        pair("reports", "stock-db", 0.4),
    ]  # fmt: skip
    names = sorted({name for each in pairs for name in (each["Source"], each["Destination"])})
    return traffic(pairs, [sidecar(name) for name in names])


def large(services: int = 500, seed: int = 1) -> dict[str, Any]:
    """Return the traffic of many services: teams whose parts call one another, and a few other teams' front."""
    rng = random.Random(seed)
    teams = TEAMS[: max(2, services // len(PARTS))]
    names = [f"{teams[n % len(teams)]}-{PARTS[n // len(teams) % len(PARTS)]}" for n in range(services)]
    pairs = {}
    for n, name in enumerate(names):
        part, team = divmod(n, len(teams))
        for deeper in (2 * part + 1, 2 * part + 2, rng.randrange(part + 1, 2 * part + 8)):
            if (other := deeper * len(teams) + team) < services:
                rates = round(rng.expovariate(0.1), 1), round(rng.uniform(2, 90), 1)
                pairs[name, names[other]] = pair(name, names[other], *rates)
        if n < len(teams):
            for other in rng.sample(range(len(teams)), 2):
                if other > team:
                    pairs[name, names[other]] = pair(name, names[other], round(rng.expovariate(0.05), 1), 30.0)
    pairs[names[3], names[-1]] = refused(names[3], names[-1], 2.0)
    return traffic(list(pairs.values()))


TEAMS = (
    "orders", "billing", "search", "media", "accounts", "shipping", "pricing", "reviews", "alerts", "loyalty",
    "returns", "fraud", "taxes", "invoices", "partners", "support", "content", "surveys", "gifts", "routes",
    "tracking", "suppliers", "forecast", "exports", "audit",
)  # fmt: skip
PARTS = (
    "web", "api", "worker", "cache", "db", "queue", "cron", "proxy", "store", "sync",
    "index", "mail", "files", "jobs", "rules", "stats", "import", "feed", "archive", "admin",
)  # fmt: skip

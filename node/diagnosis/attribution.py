"""Attributes failed calls to their root causes. Pure.

When a database is down, its callers fail, and so do theirs. All of those failures are attributed to the database.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import msgspec

from node.diagnosis.failover import failed_over
from node.diagnosis.instance_status import remote_app_remedy
from node.diagnosis.problems import (
    DEGRADED,
    ERRORS_MIN,
    FAILING_ERROR_RATE,
    INFO,
    RECENT_S,
    REFUSED,
    STOPPED,
    Key,
    Mesh,
    Problem,
    allow_remedy,
    envoy_services,
    percent,
    protocol_entry,
)
from node.diagnosis.remedies import (
    EGRESS_RESPONSE_REMEDY,
    ENVOY_ERRORS_REMEDY,
    app_down_remedy,
    limit_remedy,
    tests_remedy,
    why_remedy,
)
from node.diagnosis.why import overflow_reason
from node.traffic.pairs import (
    errors_per_s,
    failing_per_s,
    failure_reason,
    is_noise,
    overflow_of,
    refusal_of,
    refusals_per_s,
    rejected_share,
)
from raftstate.model.catalog import (
    GATEWAYS,
)
from raftstate.model.observations import ABANDONED
from raftstate.model.traffic import CONNECT_FAILED, INJECTED_FAULT, INVALID_RESPONSE, NO_RESPONSE, SERVER_ERROR
from raftstate.model.wording import join_names

UPSTREAM_RATIO_MIN = 0.5
"""A service's errors are attributed to an upstream if at least this many calls to the upstream fail per error."""


def _is_denied(pair: Mapping[str, Any]) -> bool:
    return pair["RefusedBy"]["Reason"] in ("denied", "")


def _is_missing_jwt(pair: Mapping[str, Any]) -> bool:
    return bool(pair["RefusedBy"]["Reason"] == "token")


@dataclass
class Attribution:
    """Attributes failed calls to their root causes."""

    mesh: Mesh
    known: dict[Key, Problem]
    failing: dict[Key, float] = field(default_factory=dict)
    callers: dict[Key, set[str]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        sidecars = self.mesh.traffic["Sidecars"]
        self._external = {item["Service"] for sidecar in sidecars for item in sidecar.get("Outside", ())}
        self._unreported = envoy_services(self.mesh.traffic)
        self._failing_by_source: dict[str, list[Mapping[str, Any]]] = {}
        for pair in self.mesh.traffic["Pairs"]:
            if failing_per_s(pair):
                self._failing_by_source.setdefault(pair["Source"], []).append(pair)

    def add(self, pair: Mapping[str, Any]) -> None:
        """Attribute a pair's failing calls to their cause."""
        if self._service(pair["Destination"]) is None and (problem := failed_over(pair, self.mesh)) is not None:
            self.known["failover", pair["Source"], pair["Destination"]] = problem
        elif self._is_rejected(pair):
            self._count(self._rejection_cause(pair), pair, refusals_per_s(pair))
        if errors_per_s(pair) >= ERRORS_MIN * pair["CallsPerSecond"] > 0 and not is_noise(pair, self.mesh.now):
            self._count(self._cause_of(pair, frozenset()), pair, errors_per_s(pair))

    def _count(self, key: Key, pair: Mapping[str, Any], per_second: float) -> None:
        self.failing[key] = self.failing.get(key, 0.0) + per_second
        self.callers.setdefault(key, set()).add(pair["Source"])

    def _is_rejected(self, pair: Mapping[str, Any]) -> bool:
        """Whether calls are being rejected, or would be rejected if retried."""
        if _is_denied(pair) and (pair["Source"], pair["Destination"]) in self.mesh.allowed:
            return False
        if _is_missing_jwt(pair):  # an occasional expired JWT is normal, and so is any number from the internet
            if any((kind, pair["Source"]) in self.mesh.entries for kind in GATEWAYS):
                return False
            return bool(refusals_per_s(pair) > pair["CallsPerSecond"])
        if refusals_per_s(pair) > 0:
            return True
        return bool(
            _is_denied(pair) and pair["LastRefusal"] > pair["LastCall"] and self._is_recent(pair["LastRefusal"])
        )

    def _is_recent(self, time: str) -> bool:
        return self.mesh.now - datetime.fromisoformat(time).timestamp() < RECENT_S

    def _rejection_cause(self, pair: Mapping[str, Any]) -> Key:
        """Return why a pair's calls are rejected."""
        source, destination, reason = pair["Source"], pair["Destination"], pair["RefusedBy"]
        text, why_command = reason["Text"], why_remedy(source, destination)
        code, cause = refusal_of(pair)
        if code == "limited":  # rate limiting is intentional
            text = text.rstrip(".")
            key: Key = ("limited", text)
            problem = Problem("limited", INFO, text, limit_remedy(cause.entry), destination, source)
        elif _is_missing_jwt(pair):
            key = ("token", destination, source)
            problem = Problem("denied", REFUSED, text, why_command, destination, source)
        elif _is_denied(pair):
            key = ("denied", destination, reason["IntentionID"] or source)
            remedy = allow_remedy(self.mesh, source, destination)
            problem = Problem("denied", REFUSED, text or "these calls are denied", remedy, destination, source)
        elif overflow := overflow_of(pair):
            key, breaker = ("overflow", source, destination), overflow_reason(source, destination, overflow)
            share = refusals_per_s(pair) / (refusals_per_s(pair) + pair["CallsPerSecond"])
            level = STOPPED if share >= FAILING_ERROR_RATE else DEGRADED
            problem = Problem(breaker.cause, level, breaker.text, breaker.remedy, destination, source)
        elif (known := self._service(destination)) is not None:
            return known
        elif code != "revoked" and (share := rejected_share(pair)) < 1:
            key, level = ("not-accepted", source, destination), STOPPED if share >= FAILING_ERROR_RATE else DEGRADED
            text = (
                f"{percent(share)} of the calls from {source} to {destination} are not accepted by an instance: "
                f"{cause.detail.rstrip('.')}"
            )
            problem = Problem("unclear", level, text, why_command, destination)
        else:
            why = cause.detail.rstrip(".")
            key = ("unavailable", why)  # one cause may affect all of the source's upstreams
            text, service = f"calls from {source} cannot reach any instance of {destination}: {why}", destination
            if code == "revoked":
                text, service = f"{source} cannot reach its upstreams: its identity is revoked: {why}", source
            problem = Problem("unclear", STOPPED, text, why_command, service)
        self.known.setdefault(key, problem)
        return key

    def _service(self, service: str) -> Key | None:
        return ("service", service) if ("service", service) in self.known else None

    def _cause_of(self, pair: Mapping[str, Any], seen: frozenset[str]) -> Key:
        """Return the cause of a pair's errors: the destination, or one of its upstreams."""
        service = pair["Destination"]
        if (key := self._service(service)) is not None and self.known[key].level == STOPPED:
            return key
        for other in sorted(self._failing_by_source.get(service, ()), key=failing_per_s, reverse=True):
            if failing_per_s(other) < UPSTREAM_RATIO_MIN * errors_per_s(pair) or other["Destination"] in {
                *seen,
                service,
            }:
                continue
            if refusals_per_s(other) and self._is_rejected(other):
                return self._rejection_cause(other)
            return self._cause_of(other, seen | {service})
        key = ("errors", service)
        if key not in self.known:
            self.known[key] = self._errors(service)
        return key

    def _errors(self, service: str) -> Problem:
        inbound = [pair for pair in self.mesh.traffic["Pairs"] if pair["Destination"] == service]
        calls, errors = sum(pair["CallsPerSecond"] for pair in inbound), sum(map(errors_per_s, inbound))
        share = errors / calls if calls else 1.0
        text = f"{percent(share)} of the calls to {service} are failing"
        last = max(inbound, key=lambda pair: str(pair["LastError"]))
        reason = failure_reason(last)
        if reason in (CONNECT_FAILED, NO_RESPONSE, ABANDONED) and service in self._external:
            remedy = why_remedy(last["Source"], service)
        elif reason == INVALID_RESPONSE and service in self._external:
            remedy = EGRESS_RESPONSE_REMEDY
        elif remote := remote_app_remedy(service):
            remedy = remote
        elif service in self._unreported:
            remedy = ENVOY_ERRORS_REMEDY
        elif reason == INJECTED_FAULT:
            remedy = tests_remedy(service)
        elif reason == CONNECT_FAILED:
            remedy = app_down_remedy(service)
        elif reason == INVALID_RESPONSE and (entry := protocol_entry(service, self.mesh.entries))[0]:
            remedy = (
                f"check the application's log, and that it speaks the protocol that {' '.join(entry)} declares: "
                f"lictor config read -kind {shlex.quote(entry[0])} -name {shlex.quote(entry[1])}"
            )
        elif reason == SERVER_ERROR:
            remedy = (
                "check the application's log, and watch the failing requests: "
                f"lictor tap {shlex.quote(service)} -status 5xx"
            )
        elif reason in (NO_RESPONSE, ABANDONED):
            remedy = (
                "unless clients disconnected early, the application may be hung, or a firewall may block its port: "
                "check its log and the firewall, or restart it; to watch its calls: "
                f"lictor tap {shlex.quote(service)}"
            )
        else:
            remedy = f"check the application's log, and watch its calls: lictor tap {shlex.quote(service)}"
        text += f"; last error: {last['FailedBy']}" if last["FailedBy"] else ""
        return Problem("errors", STOPPED if share >= FAILING_ERROR_RATE else DEGRADED, text, remedy, service)

    def problems(self) -> Iterator[Problem]:
        """Yield all problems, each with the calls that fail because of it."""
        unreachable_services: dict[Key, list[str]] = {}
        for key, problem in tuple(self.known.items()):
            node = ("node", problem.node)
            if key[0] == "service" and problem.cause == "agent" and node in self.known:
                del self.known[key]  # the node is the root cause
                self.failing[node] = self.failing.get(node, 0.0) + self.failing.pop(key, 0.0)
                self.callers.setdefault(node, set()).update(self.callers.pop(key, ()))
                if problem.level == STOPPED:
                    unreachable_services.setdefault(node, []).append(problem.service)
        for key, problem in self.known.items():
            yield self._with_callers(key, problem, sorted(unreachable_services.get(key, ())))

    def _with_callers(self, key: Key, problem: Problem, lost: Sequence[str]) -> Problem:
        callers = tuple(sorted(self.callers.get(key, ())))
        text = problem.text
        if problem.cause == "denied":
            text = f"calls from {join_names(callers)} to {problem.service} are denied: {text}"
        elif lost:
            text += f". Unreachable as a result: {join_names(lost)}"
        if callers and problem.cause not in ("denied", "limited"):
            text += (
                f". {'Calls' if problem.level == STOPPED or lost else 'Some calls'} from {join_names(callers)} are "
                "failing"
            )
        return msgspec.structs.replace(
            problem,
            level=STOPPED if lost else problem.level,
            text=text,
            callers=callers,
            failing_per_second=round(self.failing.get(key, 0.0), 3),
        )

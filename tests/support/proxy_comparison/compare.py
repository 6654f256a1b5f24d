"""Runs a seed, and describes where the pairings differ from the model or from each other."""

from __future__ import annotations

import re
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import compress, product

from tests.support.promises import PATIENCE_S
from tests.support.proxy_comparison import faults
from tests.support.proxy_comparison.excuses import excuse
from tests.support.proxy_comparison.mesh import KINDS, PairedMesh, pairings_of
from tests.support.proxy_comparison.model import Fate, Model
from tests.support.proxy_comparison.scenario import ADMIN_TOKEN, CALLERS, GATEWAY, Scenario, protocol_of
from tests.support.proxy_comparison.wire import Headers, Outcome, Request, body_of, comparable

CONCURRENT_REQUESTS = 8
REPETITIONS_MAX = 60
"""Splitters are random, so a request is repeated until each pairing has shown the outcomes of all others."""
_WITHOUT_OBSTACLE = ("nothing", "route", "errors", "token")
"""What ``why`` may say of an allowed request. The last two describe earlier requests."""


class Comparison:
    def __init__(self, mesh: PairedMesh) -> None:
        self._mesh = mesh
        self.counts = Counter[str]()
        """How often each case has occurred."""

    def differences(self, seed: int) -> list[str]:
        """Return a seed's differences. Each must show twice, because proxies apply a write at different times."""
        if seed % 5 == 4 and protocol_of(seed) != "tcp":
            return self.differences_after(faults.generate(seed))
        return self.differences_in(Scenario(seed))

    def differences_after(self, story: faults.Story) -> list[str]:
        self.counts[f"faults: {story.kind}"] += 1
        first = faults.differences(self._mesh, story)
        second = first and faults.differences(self._mesh, story)
        if first and not second:
            self.counts[f"differed only once: {first[0]}"] += 1
        return second

    def differences_in(self, scenario: Scenario) -> list[str]:
        model = Model(scenario, default_allow=self._mesh.default_allow)
        self._mesh.configure(scenario.entries, scenario.health, scenario.protocol)
        with ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
            answers = pool.submit(list[str], self._ask_commands(scenario, model))
            texts = pool.map(partial(self._compare, scenario, model), scenario.requests)
            suspects = list(compress(scenario.requests, texts))
        found = answers.result()
        for request in suspects:
            if text := self._compare(scenario, model, request):
                found.append(described(request, text))
            else:
                self.counts["requests that differed only once"] += 1
        return found

    def _compare(self, scenario: Scenario, model: Model, request: Request) -> str:
        fates = model.fates(request)
        self.counts["allowed requests" if fates[0].is_allowed else "denied requests"] += 1
        seen = {pairing: set[Outcome]() for pairing in pairings_of(request)}
        pending = list(seen)
        anonymous = request._replace(headers=_without_token(request.headers))
        needs_token = not any(fate.is_allowed for fate in model.fates(anonymous))
        for _ in range(REPETITIONS_MAX if len(fates) > 1 else 1):
            for pairing in pending:
                outcome = self._mesh.call(pairing, request)
                if row := excuse(model, request, pairing, outcome):
                    self.counts[f"excused: {row.name}"] += 1
                    del seen[pairing]
                    continue
                is_guarded = outcome == Outcome(400) and model.may_reject_rewrite(request)
                if not (is_guarded or any(_fulfills(outcome, fate, scenario.protocol) for fate in fates)):
                    expected = [(fate.instance, fate.is_allowed, fate.request.target) for fate in fates]
                    return f"{pairing} got {outcome[:4]}, but the manual says {expected}"
                if scenario.uses_jwt and outcome == Outcome(401):  # `Difference.JWT_STATUS`
                    outcome = Outcome(403)
                if not needs_token:  # `Difference.UNNEEDED_JWT`
                    outcome = outcome._replace(request_headers=_without_token(outcome.request_headers))
                seen[pairing].add(outcome)
            everything = set[Outcome]().union(*seen.values())
            if not (pending := [key for key, outcomes in seen.items() if outcomes != everything]):
                return ""
        return first_difference({str(pairing): outcomes for pairing, outcomes in seen.items()})

    def _ask_commands(self, scenario: Scenario, model: Model) -> Iterator[str]:
        """Ask what ``intentions check`` and ``why`` print."""
        api = self._mesh.api
        for caller, service, kind in product(CALLERS, ("api", "alt"), KINDS):
            pair = {"source": caller, "destination": f"{service}-{kind}"}
            verdict = api.get("/v1/connect/intentions/check", pair).json()
            intention = model.intention(caller, service)
            if (verdict["Allowed"], "ByRequest" in verdict) != (
                intention.get("Action") == "allow",
                "Permissions" in intention,
            ):
                yield f"intentions check {pair}: {verdict}"
        if set(scenario.health.values()) != {"passing"}:
            return  # `why` reports that first
        requests = [item._replace(headers=()) for item in scenario.requests if item.caller != GATEWAY]
        for request, kind in zip(requests, KINDS, strict=False):
            verdicts = {fate.is_allowed for fate in model.fates(request.plus("authorization", ADMIN_TOKEN))}
            if len(verdicts) > 1 or model.may_reject_rewrite(request):
                continue
            question = {"source": request.caller, "destination": f"{request.upstream}-{kind}"}
            question |= {"method": request.method, "path": request.target}
            why = api.mesh.why(question).fetch(takes_s=PATIENCE_S)
            self.counts[f"why: {why['Cause']}"] += 1
            if why["Cause"] not in (_WITHOUT_OBSTACLE if verdicts == {True} else ("denied",)):
                yield f"why {question}: {why['Cause']}: {why['Text']}"


def described(request: Request, text: str) -> str:
    """Return a difference for the report, with long tokens shortened."""
    return re.sub(r"([\w.-]{20})[\w.-]{50,}", r"\1…", f"{request}\n    {text}")


def _without_token(headers: Headers) -> Headers:
    return tuple(item for item in headers if item[0].lower() != "authorization")


def _fulfills(outcome: Outcome, fate: Fate, protocol: str) -> bool:
    if not fate.is_allowed:
        return not outcome.receivers and outcome.status in ((0,) if protocol == "tcp" else (400, 401, 403))
    request = fate.request
    wish = "".join(request.values("x-app")) or ("101" if request.values("upgrade") else "200")
    changed = {name for name, _ in set(outcome.request_headers) ^ set(comparable(request.headers))}
    return (
        outcome[:3] == (int(wish.replace("early", "401")), (fate.instance,), f"{request.method} {request.target}")
        and changed <= {"authorization"}  # a verified token is removed
        and (wish == "early" or outcome.request_checksum == zlib.crc32(body_of(request.body_size)))
    )


def first_difference(seen: Mapping[str, set[Outcome]]) -> str:
    for field in Outcome._fields:
        sides: dict[str, list[str]] = {}
        for name, outcomes in seen.items():
            sides.setdefault(repr(sorted({getattr(item, field) for item in outcomes})), []).append(name)
        if len(sides) > 1:
            return f"{field}: " + " | ".join(f"{', '.join(names)} got {values}" for values, names in sides.items())
    return repr(seen)

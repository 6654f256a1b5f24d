"""Runs a seed, and describes where the pairings differ from the model or from each other."""

import re
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import compress, product

from raftstate.entries.envoy_differences import Difference
from tests.support.promises import PATIENCE_S
from tests.support.proxy_comparison import faults
from tests.support.proxy_comparison.excuses import Answer, answers, guarding_callers
from tests.support.proxy_comparison.mesh import KINDS, PairedMesh, pairings_of
from tests.support.proxy_comparison.model import Fate, Model, Reading
from tests.support.proxy_comparison.scenario import ADMIN_TOKEN, CALLERS, GATEWAY, KIND, Scenario, protocol_of
from tests.support.proxy_comparison.wire import Outcome, Request, body_of, comparable

CONCURRENT_REQUESTS = 8
REPETITIONS_MAX = 60
"""Splitters are random, so a request is repeated until each pairing has shown the outcomes of all others."""
_WITHOUT_OBSTACLE = ("nothing", "route", "errors", "token")
"""What ``why`` may say of an allowed request. The last two describe earlier requests."""
_WITHOUT_CLIENT = Reading(sees_claims=False, sees_token=False)
"""``why`` assumes that a request has a valid token, but knows none."""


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
        self._mesh.configure(scenario.entries, scenario.health, scenario.protocol, scenario.way)
        self.counts[f"written by: {scenario.way}"] += 1
        with ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
            by_commands = pool.submit(list[str], self._ask_commands(scenario, model))
            texts = pool.map(partial(self.compare, model), scenario.requests)
            suspects = list(compress(scenario.requests, texts))
        found = [*self._missing_warnings(model), *by_commands.result()]
        for request in suspects:
            if text := self.compare(model, request):
                found.append(described(request, text))
            else:
                self.counts["requests that differed only once"] += 1
        return found

    def compare(self, model: Model, request: Request) -> str:
        """Send a request through each pairing, and describe the first difference; empty if there is none."""
        fates = model.fates(request)
        self.counts["allowed requests" if fates[0].is_allowed else "denied requests"] += 1
        seen = {pairing: set[Outcome]() for pairing in pairings_of(request)}
        pending = list(seen)
        for _ in range(REPETITIONS_MAX if len(fates) > 1 else 1):
            for pairing in pending:
                outcome = self._mesh.call(pairing, request)
                expected = answers(model, request, pairing)
                answer = next((item for item in expected if fulfills(outcome, item.fate, model)), None)
                if outcome == Outcome(400) and model.may_reject_rewrite(request):
                    if pairing.caller in guarding_callers(model, request, self._mesh.warnings):
                        answer = Answer(fates[0], fates[0]._replace(status=400), (Difference.REWRITE_GUARD,))
                    else:
                        answer = answer or Answer(fates[0], fates[0])
                if answer is None:
                    return f"{pairing} got {outcome[:4]}, but the manual says {[item.fate for item in expected]}"
                self.counts.update(f"excused: {row.name}" for row in answer.rows)
                if (usual := _as_usual(outcome, answer)) is None:
                    del seen[pairing]
                else:
                    seen[pairing].add(usual)
                    seen[pairing].update(_other_denials(outcome, expected))
            everything = set[Outcome]().union(*seen.values())
            if not (pending := [key for key, outcomes in seen.items() if outcomes != everything]):
                return ""
        return first_difference({str(pairing): outcomes for pairing, outcomes in seen.items()})

    def _missing_warnings(self, model: Model) -> Iterator[str]:
        for name, kind in product(sorted(model.unmatched_ids()), KINDS):
            id = name.replace(KIND, kind)
            if not any(f"{id.partition('-')[0]}:{id}" in text for text in self._mesh.warnings):
                yield f"no warning says that the intention for {id} is ignored: {self._mesh.warnings}"

    def _ask_commands(self, scenario: Scenario, model: Model) -> Iterator[str]:
        """Ask what ``intentions check`` and ``why`` print."""
        api = self._mesh.api
        for caller, service, kind in product(CALLERS, ("api", "alt"), KINDS):
            pair = {"source": f"{caller}-{kind}", "destination": f"{service}-{kind}"}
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
            with_token = request.plus("authorization", ADMIN_TOKEN)
            verdicts = {fate.is_allowed for fate in model.fates(with_token, _WITHOUT_CLIENT)}
            if len(verdicts) > 1 or model.may_reject_rewrite(request):
                continue
            question = {"source": request.caller, "destination": f"{request.upstream}-{kind}"}
            question |= {"method": request.method, "path": request.target}
            why = api.mesh.why(question).fetch(takes_s=PATIENCE_S)
            self.counts[f"why: {why['Cause']}"] += 1
            if verdicts == {True} and self._mesh.names_only_former_subsets(why["Text"]):
                continue  # it describes the caller's last requests, which found no healthy instance
            if why["Cause"] not in (_WITHOUT_OBSTACLE if verdicts == {True} else ("denied",)):
                yield f"why {question}: {why['Cause']}: {why['Text']}"


def described(request: Request, text: str) -> str:
    """Return a difference for the report, with long tokens shortened."""
    return re.sub(r"([\w.-]{20})[\w.-]{50,}", r"\1…", f"{request}\n    {text}")


def _as_usual(outcome: Outcome, answer: Answer) -> Outcome | None:
    """Return an outcome without what its rows have changed; None if they have kept the request from arriving."""
    if not answer.rows:
        return outcome
    if answer.fate.is_allowed:
        usual = answer.usual.request
        return outcome._replace(
            request_line=f"{usual.method} {usual.target}", request_headers=comparable(usual.headers)
        )
    return None if answer.usual.is_allowed or answer.fate.status == 400 else Outcome(answer.usual.status)


def _other_denials(outcome: Outcome, expected: list[Answer]) -> Iterator[Outcome]:
    """Envoy's 401 may stand for one split's 401, and also for another's 403."""
    for answer in expected:
        if outcome == Outcome(401) and answer.fate.status == 401 and not answer.usual.is_allowed:
            yield Outcome(answer.usual.status)


def fulfills(outcome: Outcome, fate: Fate, model: Model) -> bool:
    """Whether the client and the instance have got what a fate says."""
    if not fate.is_allowed:
        return outcome == Outcome(0 if model.is_tcp else fate.status)
    request = fate.request
    wish = "".join(request.values("x-app")) or ("101" if request.values("upgrade") else "200")
    return (
        outcome[:3] == (int(wish.replace("early", "401")), (fate.instance,), f"{request.method} {request.target}")
        and outcome.request_headers == comparable(request.headers)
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

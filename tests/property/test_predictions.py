"""Predictions about random changes of intentions agree with what the sidecars then decide.

The calls pass through the sidecars' authorizer and recorder, an agent's ledger and a server's memory. Each change is
predicted and written through the HTTP API. `tests/e2e/authorization/test_predictions.py` uses real processes.
"""

import asyncio
import json
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from node.api.http.endpoints import simulation
from node.api.http.reads import call_viewer
from node.backend.protocol.reports import AgentTraffic, Report, SidecarState
from node.observability.traffic import call_memory, decisions, request_rules, simulate
from node.observability.traffic.ledger import Ledger
from node.observability.traffic.path_sets import Overlap
from node.observability.traffic.uncounted import ENVOY
from node.server.traffic.call_record import CallRecord
from proxy.admission.authorizer import Authorizer
from proxy.admission.callers import Callers
from proxy.authz import Request
from proxy.config.configuration import Configuration
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.sidecar import SidecarSelf, SidecarUpdate
from raftstate.model.proxy.traffic import CallerCounts, SidecarTraffic
from raftstate.model.rows.intention import AUDIT, ENFORCE, MODE_KEY, RECORD, HTTPMatch, Intention
from raftstate.model.values.identity import Identity
from raftstate.model.values.regex import compile_regex
from raftstate.model.wire import to_msgpack
from raftstate.state.intentions import sides_of
from tests.support.api.http_api import Node, serving
from tests.support.traffic.generated_changes import (
    CALLERS,
    HEADERS,
    Call,
    Rows,
    mistake,
    random_calls,
    random_change,
    random_rules,
    with_id,
)

ENDPOINTS = [
    ("api", "api-1", "http"),
    ("api", "api-1", "admin"),
    ("api", "api-1", "sync"),
    ("shop", "shop-1", ""),
    ("shop", "shop-2", ""),
    ("db", "db-1", ""),
]
TCP = {("api", "sync"), ("db", "")}
DESTINATIONS = ["api", "api", "shop", "shop", "db", "*", "api:api-1", "shop:shop-2"]
HARMLESS_PASSING_MIN = 0.85


class Sidecars:
    """The destinations' sidecars, without sockets."""

    def __init__(self, intentions: Iterable[Intention], mode: str) -> None:
        self._callers = {instance: Callers() for _, instance, _ in ENDPOINTS}
        self._counts: Counter[tuple[str, str, str, str]] = Counter()
        self._mode = mode
        self._authorizers = {}
        for service, instance, port in ENDPOINTS:
            protocol = "tcp" if (service, port) in TCP else "http"
            me = SidecarSelf("", service, instance, "n2", "dc1", "", "", 0, "", 0, protocol, port_name=port)
            config = Configuration()
            config.apply(SidecarUpdate(1, me, intentions=tuple(intentions), default_allow=False, mode=mode))
            self._authorizers[instance, port] = Authorizer(config, self._callers[instance], Metrics())

    def passes(self, call: Call) -> bool:
        authorizer = self._authorizers[call.instance, call.port]
        caller = Identity(CALLERS[call.caller], call.caller)
        decision = authorizer.authorize(caller)
        if call.method:
            request = Request.of(call.method, call.path, HEADERS)
            passes = (decision.allowed or self._mode == AUDIT) and authorizer.authorize_request(
                caller, request
            ).allowed
        else:
            passes = decision.allowed and not decision.permissions
            if not passes and self._mode == AUDIT:
                authorizer.audit(caller, decision)
                passes = True
        if passes:
            self._counts[call.service, call.instance, caller.name, "http" if call.method else "tcp"] += 1
        if passes and call.method and self._mode == ENFORCE:
            self._callers[call.instance].recorder.record_gap(caller.name, time.time())
        return passes

    def report(self, envoy: str) -> AgentTraffic:
        """Return their agent's report. The sidecars of the service ``envoy`` report only audited calls."""
        ledger = Ledger()
        now = time.time()
        for (service, instance, source, protocol), calls in self._counts.items():
            callers = self._callers[instance]
            errors = callers._errors.get(source)
            audited = errors.audited if errors else 0
            requests = callers.recorder.requests_from(source) if protocol == "http" and service != envoy else ()
            if service != envoy or audited:
                counts = CallerCounts(source, protocol, calls, last_call=now, requests=requests)
                counts = counts if not audited else _with_audited(counts, audited, now)
                ledger.record(f"{instance} {source} {protocol}", service, SidecarTraffic(now, (counts,)), 0.0)
        states = (
            SidecarState(service, id, True, counts_admitted=service != envoy, uncounted=ENVOY * (service == envoy))
            for service, id, _ in ENDPOINTS
        )
        return AgentTraffic(ledger.rows(now), tuple(states), now)


def _with_audited(counts: CallerCounts, audited: int, now: float) -> CallerCounts:
    return replace(counts, audited=audited, last_audited=now)


def mode_entry(mode: str) -> dict[str, Any]:
    return {"Kind": "proxy-defaults", "Name": "global", "Meta": {MODE_KEY: mode}}


class Site:
    """A cluster in which changes are predicted and then written."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.tally: Counter[str] = Counter()

    async def set_up(self) -> None:
        put = self._node.put
        ports = [
            {"Name": "http", "Port": 1, "Default": True},
            {"Name": "admin", "Port": 2},
            {"Name": "sync", "Port": 3},
        ]
        for id, name in (CALLERS | {instance: service for service, instance, _ in ENDPOINTS}).items():
            own = {"Ports": ports} if name == "api" else {"Port": 1}
            target = {"DestinationServiceName": name, "DestinationServiceID": id}
            target |= {"LocalServicePorts": ports} if name == "api" else {}
            proxy = {
                "Kind": "connect-proxy",
                "Service": f"{name}-proxy",
                "ID": f"{id}-proxy",
                "Port": 9,
                "Proxy": target,
            }
            for service in ({"Service": name, "ID": id, **own}, proxy):
                await put("/v1/catalog/register", {"Node": "n2", "Address": "10.0.0.2", "Service": service})
        keys = {"Remote": {"URI": "http://127.0.0.1:1/keys"}}
        await put("/v1/config", {"Kind": "jwt-provider", "Name": "login", "JSONWebKeySet": keys})
        await put("/v1/config", {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"})
        sync = [{"Name": "sync", "Protocol": "tcp"}]
        await put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http", "Ports": sync})

    async def run(self, seed: int) -> str:
        """Try one change. Return how its prediction is wrong, if it is."""
        rng = Random(seed)
        mode = rng.choice([RECORD, RECORD, RECORD, ENFORCE, AUDIT])
        new_mode = RECORD if mode == AUDIT and rng.random() < 0.7 else mode
        envoy = "shop" if rng.random() < 0.1 else ""
        rules = random_rules(rng, DESTINATIONS)
        await self._node.put("/v1/config", mode_entry(mode))
        if not await self._write_batch(await self._difference({}, rules)):
            return ""
        before = await self._stored()
        sidecars = Sidecars(before, mode)
        forms = random_calls(rng, ENDPOINTS, TCP)
        made = {form: call for form in forms if sidecars.passes(call := with_id(rng, form))}
        await self._report(sidecars.report(envoy), restarts=rng.random() < 0.3)
        # A prediction also covers new IDs. But audit mode vouches only for the calls that it has seen.
        fresh = [with_id(rng, form) for form in made if "#" in form.path and mode != AUDIT for _ in range(3)]
        passed = [*made.values(), *filter(sidecars.passes, fresh)]

        changed = rules if new_mode != mode and rng.random() < 0.5 else random_change(rng, rules, DESTINATIONS)
        body = await self._difference(rules, changed)
        in_ui = len(changed) > len(rules) and new_mode == mode and rng.random() < 0.5
        request = body | {"Resolve": in_ui, "ConfigEntries": [mode_entry(new_mode)]}
        effects = json.loads(await self._node.put("/v1/mesh/simulate", request))
        if not await (self._create(*body["Intentions"]) if in_ui else self._write_batch(body)):
            return ""
        enforcing = Sidecars(await self._stored(), ENFORCE)
        denied = [call for call in passed if not enforcing.passes(call)]
        cut = [] if new_mode == AUDIT else denied

        self.tally["changes"] += 1
        self.tally["changes that cut"] += bool(cut)
        if not cut and mode == RECORD and not envoy:
            self.tally["harmless"] += 1
            self.tally["harmless and passing"] += all(row["Effect"] == "allowed" for row in effects)
        problem = mistake(effects, cut, denied)
        return problem and f"seed {seed}: {problem}\n{mode} {list(rules.values())}\n{request}\n{effects}"

    async def _stored(self) -> list[Intention]:
        return list((await self._node.backend.query("intentions.list")).decode(list[Intention]))

    async def _difference(self, old: Rows, new: Rows) -> dict[str, Any]:
        return {
            "Intentions": [row for key, row in new.items() if old.get(key) != row],
            "Delete": [row.id for row in await self._stored() if sides_of(row) not in new],
        }

    async def _write_batch(self, body: dict[str, Any]) -> bool:
        operations = [{"Intention": {"Ports": [], **row}} for row in body["Intentions"]]
        operations += ({"Verb": "delete", "Intention": {"ID": id}} for id in body["Delete"])
        return not operations or await self._send("PUT", "/v1/batch", operations)

    async def _create(self, row: dict[str, Any]) -> bool:
        return await self._send("POST", "/v1/connect/intentions", row)

    async def _send(self, method: str, path: str, body: Any) -> bool:
        async with self._node.http.request(method, self._node.url + path, json=body) as response:
            self.tally["rejected"] += response.status != 200
            return response.status == 200

    async def _report(self, report: AgentTraffic, *, restarts: bool) -> None:
        """Have a server without memories get a report, and perhaps an empty one after the host's restart."""
        mesh = self._node.backend.mesh
        mesh.calls = CallRecord(None, tuple, mesh.calls._fetch)
        for item in (report, AgentTraffic(since=time.time()))[: 1 + restarts]:
            held = asyncio.ensure_future(mesh.report(Report(to_msgpack(item), "n2")))
            await asyncio.sleep(0)
            held.cancel()
            await asyncio.gather(held, return_exceptions=True)


async def first_mistake(directory: Path, seeds: range) -> tuple[str, Counter[str]]:
    async with serving(directory, default_allow=False) as node:
        site = Site(node)
        await site.set_up()
        for seed in seeds:
            if problem := await site.run(seed):
                return problem, site.tally
        return "", site.tally


@pytest.fixture(autouse=True)
def without_audit_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)


async def test_a_few_predictions_are_right(tmp_path: Path) -> None:
    problem, tally = await first_mistake(tmp_path, range(40))
    assert not problem
    assert tally["changes that cut"] > 5


@pytest.mark.slow
async def test_thousands_of_predictions_are_right_and_most_harmless_changes_pass(tmp_path: Path) -> None:
    problem, tally = await first_mistake(tmp_path, range(2500))
    print(dict(tally))
    assert not problem
    assert tally["changes"] > 2000
    assert tally["changes that cut"] > 600
    assert tally["harmless and passing"] >= HARMLESS_PASSING_MIN * tally["harmless"]


def by_samples(paths: str, rule: str) -> Overlap:
    matches = {bool(compile_regex(rule).fullmatch(paths.replace("[0-9]+", id))) for id in ("0", "1", "999999")}
    if len(matches) > 1:
        return Overlap.SOME
    return Overlap.ALL if matches.pop() else Overlap.NONE


def without_headers(original: Callable[..., request_rules.Rule]) -> Callable[..., request_rules.Rule]:
    return lambda rule, *request: original(tuple(item for item in rule if not item.http.header), *request)


def forgetting(original: Callable[..., None]) -> Callable[..., None]:
    def on_report(self: CallRecord, node: str, report: AgentTraffic) -> None:
        if node == "n2":
            self.memory = call_memory.CallMemory("", 0.0)
        original(self, node, report)

    return on_report


FAULTS: dict[str, tuple[Any, str, Callable[[Any], Any]]] = {
    "unknown paths pass": (
        simulate,
        "keeps_allowing",
        lambda real: lambda *rules, is_reduced: not is_reduced or real(*rules, is_reduced=True),
    ),
    "a restart forgets the calls": (CallRecord, "on_report", forgetting),
    "the preview takes an ID for a service": (
        simulation,
        "single_drafts_of",
        lambda _: lambda ctx, rows, stored: simulation.drafts_of(ctx, rows),
    ),
    "a file's name is taken for an ID": (
        simulation,
        "drafts_of",
        lambda _: lambda ctx, rows: simulation.single_drafts_of(ctx, rows, []),
    ),
    "instances of the caller are ignored": (
        decisions.Decisions,
        "callers",
        lambda _: lambda self, name: [Identity(name)],
    ),
    "only one port counts": (decisions.Decisions, "_endpoints", lambda real: lambda *args: real(*args)[:1]),
    "the prefix / allows everything": (
        request_rules,
        "_covers",
        lambda real: lambda wide, narrow: wide == HTTPMatch(path_prefix="/") or real(wide, narrow),
    ),
    "a regex is tried on samples": (request_rules, "overlap", lambda _: by_samples),
    "requests have no headers": (simulate, "reduced", without_headers),
    "every JWT is valid": (request_rules, "has_jwts", lambda _: lambda *args: True),
    "audit mode never ends": (simulate.Prediction, "_leaves_audit", lambda _: lambda *args: False),
    "Envoy has no callers": (call_viewer, "gaps_of", lambda _: lambda *args: ()),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
async def test_the_comparison_notices_a_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    owner, name, replacement = FAULTS[fault]
    monkeypatch.setattr(owner, name, replacement(getattr(owner, name)))
    if fault == "the prefix / allows everything":
        monkeypatch.setattr(request_rules, "is_by_path", lambda rule: False)
    problem, _ = await first_mistake(tmp_path, range(2500))
    print(problem.partition("\n")[0])
    assert problem

"""A write that is checked against only its related entries gets the verdict that all entries give."""

import random
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from node.api.http.writes.protocols import new_violations, related_parameters
from raftstate.entries import BadEntry, check_entry, combined_problem, plan_limits
from raftstate.entries.affected import apply_changes, references_of
from raftstate.entries.permissive import permissive_problem
from raftstate.entries.plan_limits import size_problem
from raftstate.model.rows import new_defaults
from raftstate.model.rows.intention import Intention, Permission, needs_http
from raftstate.state import commands as c
from raftstate.state.config_entries import all_entries, as_looked_up
from raftstate.state.related_entries import related_entries
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.step import Step
from raftstate.state.stored_names import ignores_case
from tests.support.state.log import Log

NAMES = (*"abcdefghij", "A", "B", "global", "mesh")
CHAIN_KINDS = ("service-defaults", "service-resolver", "service-splitter", "service-router")
KINDS = (*CHAIN_KINDS * 3, "request-tests", "request-limits", "terminating-gateway", "ingress-gateway")
PERMISSIONS = (Permission("allow"),)
Key = tuple[str, str]


def _bodies(draw: random.Random, kind: str) -> list[dict[str, Any]]:
    def place() -> dict[str, str]:
        return {"Service": draw.choice(NAMES), "ServiceSubset": draw.choice(("", "", "", "v1"))}

    protocol = draw.choice(("http", "http", "http", "grpc", "tcp"))
    subsets = {"Subsets": {"v1": {"Filter": "Service.Meta.v == 1"}}}
    by_kind: dict[str, list[dict[str, Any]]] = {
        "proxy-defaults": [{"Config": {"protocol": protocol}}],
        "mesh": [{}, {"AllowEnablingPermissiveMutualTLS": True}],
        "service-defaults": [{"Protocol": protocol}, {"Protocol": protocol}, {}, {"MutualTLSMode": "permissive"}],
        "service-resolver": [subsets, {"Redirect": place()}, subsets | {"Failover": {"*": {"Targets": [place()]}}}],
        "service-splitter": [{"Splits": [{"Weight": 50, **place()}, {"Weight": 50, **place()}]}],
        "service-router": [{"Routes": [{"Match": {"HTTP": {"PathPrefix": "/x"}}, "Destination": place()}]}],
        "request-tests": [{"Mirrors": [{"Service": draw.choice(NAMES)}]}, {"Connections": [{"Delay": "1s"}]}],
        "request-limits": [{"Limits": [{"RequestsPerSecond": 5}]}],
        "terminating-gateway": [{"Services": [{"Name": name} for name in draw.sample("abcdefghij", 4)]}],
        "ingress-gateway": [{"Listeners": [{"Port": 80, "Protocol": protocol, "Services": [{"Name": "a"}]}]}],
    }
    return by_kind[kind]


def _entries(draw: random.Random, count: int) -> Iterator[tuple[Key, dict[str, Any]]]:
    for _ in range(count):
        kind, name = draw.choice(KINDS), draw.choice(NAMES)
        if draw.random() < 0.06:
            kind, name = draw.choice((("proxy-defaults", "global"), ("mesh", "mesh")))
        try:
            yield (kind, name), check_entry(kind, name, draw.choice(_bodies(draw, kind)))
        except BadEntry:
            continue  # such as two splits that lead to the same place


def _site(draw: random.Random) -> Log:
    """Return a state whose entries may already be broken, like those of an older release."""
    log = Log()
    if draw.random() < 0.5:
        log.do(c.KVSet(new_defaults.KEY, new_defaults.NAMES_IGNORE_CASE.name.encode()))
    store = log.machine.store
    step = Step(store, store.index, "")
    if draw.random() < 0.5:
        step.put(store.config_entries, ConfigEntry("proxy-defaults", "global", {"Config": {"protocol": "http"}}))
    for key, entry in _entries(draw, draw.randrange(30)):
        step.put(store.config_entries, ConfigEntry(*key, entry))
    for name in draw.sample(NAMES, 3):
        instance = draw.choice(("", ":one"))
        log.do(c.UpsertIntention(Intention("web", name + instance, id=name, permissions=PERMISSIONS), resolve=False))
    return log


def _changes(draw: random.Random, stored: list[Key]) -> dict[Key, dict[str, Any] | None]:
    changes: dict[Key, dict[str, Any] | None] = dict(_entries(draw, draw.choice((0, 1, 1, 1, 3))))
    if stored and (not changes or draw.random() < 0.2):
        changes[draw.choice(stored)] = None
    return changes


def _commands(changes: dict[Key, dict[str, Any] | None]) -> list[Any]:
    return [
        c.DeleteConfigEntry(*key) if body is None else c.SetConfigEntry(*key, body) for key, body in changes.items()
    ]


def _check_protocols(log: Log, draw: random.Random, commands: list[Any]) -> bool:
    store = log.machine.store
    sources = {"Sources": [{"Name": "web", "Permissions": [{"Action": "allow"}]}]}
    intention = Intention("web", draw.choice(NAMES), id="new", permissions=PERMISSIONS)
    extra = (c.SetConfigEntry("service-intentions", draw.choice(NAMES), sources), c.UpsertIntention(intention))
    commands = [*commands, *draw.sample(extra, draw.choice((0, 0, 1)))]
    related = log.ask("config.related", **related_parameters(commands)).value
    entries = {(row["Kind"], row["Name"]): row for row in related["Entries"]}
    rows = filter(needs_http, store.intentions.rows.values())
    all_l7 = {row.id: row.destination_service or row.destination_name for row in rows}
    any_case = ignores_case(store)
    expected = new_violations(commands, all_entries(store), all_l7, ignores_case=any_case)
    assert new_violations(commands, entries, related["HttpIntentions"], ignores_case=any_case) == expected
    return bool(expected)


def _check_admission(log: Log, changes: dict[Key, dict[str, Any] | None]) -> bool:
    store = log.machine.store
    everything = as_looked_up(store, all_entries(store))
    related = as_looked_up(store, related_entries(store, changes, references_of(changes)))
    assert permissive_problem(changes, related) == permissive_problem(changes, everything)
    expected = size_problem(changes, everything, "dc1")
    assert size_problem(changes, related, "dc1") == expected
    return bool(expected)


def _check_replicas(log: Log, draw: random.Random, changes: dict[Key, dict[str, Any] | None]) -> bool:
    store = log.machine.store
    before = all_entries(store)
    commands = _commands(changes)
    command = c.Batch(tuple(c.BatchChange(item, None) for item in commands))
    if len(commands) == 1 and draw.random() < 0.7:
        [command] = commands
        [key] = changes
        replaced = store.config_entries.spellings.find_entry(key) if ignores_case(store) else key
        changes = {replaced: None} if changes[key] is None else {replaced: None} | changes
    expected = combined_problem(changes, as_looked_up(store, before), "dc1")
    refusal = log.apply(command).refusal
    assert (refusal.message if refusal else "") == expected
    assert all_entries(store) == (before if expected else apply_changes(changes, before))
    return bool(expected)


@pytest.mark.parametrize(
    "seeds", [range(20), pytest.param(range(20, 600), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_related_entries_give_the_verdicts_of_all(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan_limits, "PLAN_PARTS_MAX", 10)
    refused: Counter[str] = Counter()
    for seed in seeds:
        draw = random.Random(seed)
        log = _site(draw)
        for _ in range(10):
            changes = _changes(draw, sorted(all_entries(log.machine.store)))
            refused["protocols"] += _check_protocols(log, draw, _commands(changes))
            refused["size"] += _check_admission(log, changes)
            refused["chains"] += _check_replicas(log, draw, changes)
    assert min(refused.values()) > len(seeds) // 5, refused


def test_a_change_among_many_services_has_few_related_entries() -> None:
    log = Log()
    entries = [("service-defaults", f"s{number}", {"Protocol": "http"}) for number in range(50)]
    entries += [("service-resolver", f"s{at}", {"Redirect": {"Service": f"s{at + 1}"}}) for at in range(0, 50, 2)]
    log.do(c.Batch(tuple(c.BatchChange(c.SetConfigEntry(*entry), None) for entry in entries)))
    related = related_entries(log.machine.store, [("service-defaults", "S7")])
    assert related.keys() == {("service-defaults", "s6"), ("service-defaults", "s7"), ("service-resolver", "s6")}


@pytest.mark.parametrize("is_batch", [False, True])
def test_the_targets_of_both_versions_of_an_entry_are_related(is_batch: bool) -> None:
    def redirect(service: str) -> Any:
        entry = {"Redirect": {"Service": service, "ServiceSubset": "v1"}}
        command = c.SetConfigEntry("service-resolver", "a", entry)
        return c.Batch((c.BatchChange(command, None),)) if is_batch else command

    log = Log()
    log.do(c.SetConfigEntry("service-resolver", "b", {"Subsets": {"v1": {"Filter": "Service.Meta.v == 1"}}}))
    log.do(redirect("b"))
    assert "has no subset 'v1'" in log.refused(redirect("c"))[1]

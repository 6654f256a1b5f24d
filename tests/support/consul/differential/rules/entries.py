"""Rules for configuration entries and discovery chains."""

import re
from collections.abc import Callable
from functools import cached_property

from tests.support.consul.differential.reference import ABSENT, DENIED, INVALID, Answer, Ask, Call, Reference, Rule
from tests.support.consul.differential.rules.chain_model import (
    HTTP,
    Broken,
    Chain,
    Entries,
    compiles,
    declared_protocol,
    references,
    splits_http,
)
from tests.support.consul.differential.steps import KINDS, NEW_KINDS, Json

_ROUTING = ("service-router", "service-splitter", "service-resolver")
_ANY_CASE = (*_ROUTING, "service-defaults")
INTENTIONS = "service-intentions"


def key_of(kind: str, name: str) -> tuple[str, str]:
    return kind, name if kind == INTENTIONS else name.lower()


def stored_entries(consul: Reference) -> Entries:
    kinds = KINDS if consul.is_old else KINDS + NEW_KINDS
    return {key_of(kind, row["Name"]): row for kind in kinds for row in consul.read("config/" + kind) or ()}


def _has_permissions(entry: Json) -> bool:
    return any(source.get("Permissions") for source in entry.get("Sources") or ())


def _is_malformed(entry: Json) -> bool:
    """Whether an entry is invalid, whatever else is stored."""
    subsets = entry.get("Subsets") or {}
    failover = entry.get("Failover") or {}
    splits = [(split.get("Service"), split.get("ServiceSubset")) for split in entry.get("Splits") or ()]
    listeners = entry.get("Listeners") or ()
    return (
        entry.get("Redirect") == {}
        or {} in failover.values()
        or not {entry.get("DefaultSubset", "*"), *failover} <= {"*", *subsets}
        or len(set(splits)) < len(splits)
        or any(item["Protocol"] == "tcp" and item["Services"][0]["Name"] == "*" for item in listeners)
    )


def _without_http(entries: Entries) -> set[tuple[str, str, str]]:
    """Return the entries that need an HTTP protocol and lack it, each with the protocol."""
    found = set()
    for (kind, key), entry in entries.items():
        name = entry["Name"]
        protocol = declared_protocol(entries, name)
        if kind == "service-splitter" and ("service-router", key) not in entries:
            if protocol not in HTTP and not splits_http(entries, name):
                found.add((kind, name, protocol or "tcp"))
        elif _has_permissions(entry) and name != "*" and protocol not in ("", *HTTP):
            found.add((kind, name, protocol))
    return found


def _is_spelled_twice(entries: Entries, *more: str) -> bool:
    routing = [entry for (kind, _), entry in entries.items() if kind in _ANY_CASE]
    names = {*more, *(entry["Name"] for entry in routing)}
    names |= {item["Service"] for entry in routing for item in references(entry) if item.get("Service")}
    return len({name.lower() for name in names}) < len(names)


class Write:
    """A write or deletion of an entry, with the state before it."""

    def __init__(self, call: Call, consul: Reference) -> None:
        self.call = call
        self.consul = consul
        self.entry: Json = call.body or {}
        self.kind, self.name = (self.entry["Kind"], self.entry["Name"]) if self.entry else call.path.split("/")[1:]
        self.key = key_of(self.kind, self.name)
        self.before = stored_entries(consul)
        self.after = {key: entry for key, entry in self.before.items() if key != self.key}
        self.after |= {self.key: self.entry} if self.entry else {}
        self.intentions = consul.read("connect/intentions") if self.kind == INTENTIONS else None
        self.lacks_spelling = call.is_limited and self._lacks_spelling()

    @staticmethod
    def of(call: Call, consul: Reference) -> Write:
        """All rows share the state that the first one has read."""
        write = consul.memory["write"].get("latest")
        if write is None or write.call is not call:
            write = consul.memory["write"]["latest"] = Write(call, consul)
        return write

    def _lacks_spelling(self) -> bool:
        names = {row["ServiceName"] for row in self.consul.read("catalog/service/" + self.name)} - {self.name}
        if self.kind == INTENTIONS:
            can_deny = any(source.get("Action") != "allow" for source in self.entry.get("Sources", ()))
            return can_deny and not all(self.consul.may_write("intention", name) for name in names)
        names |= {self.before[self.key]["Name"]} if self.key in self.before else set()
        return self.kind in _ANY_CASE and not all(self.consul.may_write("service", name) for name in names)

    def _is_permitted(self) -> bool:
        consul = self.consul
        if self.kind == INTENTIONS:
            return (
                consul.may_write_below("intention", "")
                if self.name == "*"
                else consul.may_write("intention", self.name)
            )
        if self.kind not in _ANY_CASE:
            return consul.may_write("mesh", "")
        others = [item["Service"] for item in references(self.entry) if item.get("Service")]
        return consul.may_write("service", self.name) and all(consul.may_read("service", name) for name in others)

    @property
    def is_stale(self) -> bool:
        index = str(self.before.get(self.key, {"ModifyIndex": 0})["ModifyIndex"])
        return self.call.params.get("cas", index) != index

    @cached_property
    def broken_chains(self) -> set[str]:
        names = {entry["Name"] for (kind, _), entry in self.after.items() if kind in _ROUTING}
        names |= {self.name} if self.kind in _ANY_CASE else set()
        return {name for name in names if not compiles(self.after, name) and compiles(self.before, name)}

    @cached_property
    def lacks_http(self) -> bool:
        is_new = _has_permissions(self.entry) and not _has_permissions(self.before.get(self.key, {}))
        has_protocol = (
            self.name == "*" or declared_protocol(self.after, self.name) or splits_http(self.after, self.name)
        )
        return bool(_without_http(self.after) - _without_http(self.before)) or (is_new and not has_protocol)

    @cached_property
    def verdict(self) -> Answer:
        """Lictor's answer, by its order of tests."""
        if _is_malformed(self.entry):
            return INVALID
        if self.call.is_limited and (self.lacks_spelling or not self._is_permitted()):
            return DENIED
        if self.lacks_http:
            return INVALID
        if self.is_stale:
            return Answer(200, False)
        if self.broken_chains:
            return INVALID
        return Answer(200, True if self.entry else {})


def _is_written(answer: Answer) -> bool:
    return answer.is_ok and answer.body is not False


def verdict_if(explains: Callable[[Write, Answer], object]) -> Rule:
    """Return the rule that gives the manual's verdict instead of Consul's answer, for one cause."""

    def rule(call: Call, ask: Ask, consul: Reference) -> Answer:
        write = Write.of(call, consul)
        answer = ask(call)
        is_same = answer[:2] == write.verdict[:2] or (answer.status == write.verdict.status and not answer.is_ok)
        if is_same or not explains(write, answer):
            return answer
        if _is_written(answer) != _is_written(write.verdict):
            entries = write.after if _is_written(write.verdict) else write.before
            consul.diverged["config/" + write.kind] = [row for key, row in entries.items() if key[0] == write.kind]
            if write.kind == INTENTIONS:  # Consul has accepted it
                consul.diverged["connect/intentions"] = write.intentions
        return write.verdict

    return rule


def hidden_spelling(call: Call, ask: Ask, consul: Reference) -> Answer:
    answer = ask(call)
    return (
        ABSENT if call.is_limited and answer.is_ok and not consul.may_read("service", answer.body["Name"]) else answer
    )


def _refuses(answer: Answer, text: str) -> bool:
    return not answer.is_ok and re.search(text, answer.body) is not None


_OF_CHAINS = "(a|valid) subset|circular|inconsistent protocols|permit advanced"


def neither_writes(write: Write, answer: Answer) -> bool:
    return not (_is_written(answer) or _is_written(write.verdict) or answer.is_denied)


def ignores_stale_index(write: Write, answer: Answer) -> bool:
    stored = write.before.get(write.key)
    return write.is_stale and _is_written(answer) and stored == stored_entries(write.consul).get(write.key)


def lacks_spelling(write: Write, answer: Answer) -> bool:
    return write.lacks_spelling


def is_spelled_twice(write: Write, answer: Answer) -> bool:
    is_about_chains = _refuses(answer, _OF_CHAINS) or (_is_written(answer) and write.verdict == INVALID)
    return is_about_chains and (_is_spelled_twice(write.before, write.name) or _is_spelled_twice(write.after))


def has_unused_part(write: Write, answer: Answer) -> bool:
    entries = write.after.values()
    has_part = any(
        entry.get("Redirect")
        or entry.get("Failover")
        or any(not item.get("Weight") for item in entry.get("Splits", ()))
        for entry in entries
    )
    return has_part and _refuses(answer, _OF_CHAINS)


def redirects_to_subset(write: Write, answer: Answer) -> bool:
    return _refuses(answer, "ServiceSubset defined without")


def repeats_destination(write: Write, answer: Answer) -> bool:
    return _refuses(answer, "split destination occurs more than once")


def breaks_other_chain(write: Write, answer: Answer) -> bool:
    return _is_written(answer) and (write.lacks_http or bool(write.broken_chains - {write.name}))


def has_other_protocol(write: Write, answer: Answer) -> bool:
    return _refuses(answer, "does not match defined listener protocol")


def _modeled_chain(consul: Reference, entries: Entries, service: str) -> Answer:
    try:
        chain = Chain(entries, service, consul.read("connect/ca/roots")["TrustDomain"]).as_json()
    except Broken:
        chain = {"ServiceName": service, "Datacenter": "dc1", "Protocol": "tcp", "Error": True}
    return Answer(200, {"Chain": chain})


def chain_of_visible_entries(call: Call, ask: Ask, consul: Reference) -> Answer:
    if not (call.is_limited and consul.may_read("service", call.name)):
        return ask(call)
    entries = stored_entries(consul)
    visible = {
        key: row for key, row in entries.items() if key[0] not in _ANY_CASE or consul.may_read("service", row["Name"])
    }
    answer = _modeled_chain(consul, visible, call.name)
    return ask(call) if answer == _modeled_chain(consul, entries, call.name) else answer


def chain_in_any_spelling(call: Call, ask: Ask, consul: Reference) -> Answer:
    answer = ask(call)
    entries = {} if answer.is_denied else stored_entries(consul)
    return _modeled_chain(consul, entries, call.name) if _is_spelled_twice(entries, call.name) else answer


def chain_defaults(call: Call, ask: Ask, consul: Reference) -> Answer:
    """Take ``Default`` and ``Definition`` from the model. With Consul 1.7, they are not compared."""
    answer = ask(call)
    if consul.is_old or not answer.is_ok:
        return answer
    model = _modeled_chain(consul, stored_entries(consul), call.name).body
    return answer._replace(body=_with_defaults(answer.body, model))


def _with_defaults(value: object, model: object) -> object:
    if isinstance(value, list) and isinstance(model, list) and len(value) == len(model):
        return [_with_defaults(*pair) for pair in zip(value, model, strict=True)]
    if not (isinstance(value, dict) and isinstance(model, dict)):
        return value
    own = {name: model[name] for name in ("Default", "Definition") if name in model}
    return {name: _with_defaults(item, model.get(name)) for name, item in value.items()} | own


def chain_without_idle_parts(call: Call, ask: Ask, consul: Reference) -> Answer:
    answer = ask(call)
    if _refuses(answer, _OF_CHAINS) and compiles(entries := stored_entries(consul), call.name):
        return _modeled_chain(consul, entries, call.name)  # only such a part is invalid
    if not answer.is_ok:
        return answer
    chain = answer.body["Chain"]
    nodes: Json = {}
    targets = set()
    pending = [chain["StartNode"]]
    while pending:
        name = pending.pop()
        node = nodes[name] = _without_idle_parts(chain["Nodes"][name])
        pending += [item["NextNode"] for item in (*(node.get("Routes") or ()), *(node.get("Splits") or ()))]
        if resolver := node.get("Resolver"):
            targets |= {resolver["Target"], *(resolver.get("Failover") or {}).get("Targets", ())}
    used = {id: target for id, target in chain["Targets"].items() if id in targets}
    return answer._replace(body={"Chain": chain | {"Nodes": nodes, "Targets": used}})


def _without_idle_parts(node: Json) -> Json:
    if node.get("Splits"):
        splits: dict[str, Json] = {}
        for split in node["Splits"]:
            if split.get("Weight"):
                earlier = splits.get(split["NextNode"], {"Weight": 0})
                splits[split["NextNode"]] = split | {"Weight": earlier["Weight"] + split["Weight"]}
        return node | {"Splits": list(splits.values())}
    resolver = node.get("Resolver") or {}
    if resolver.get("Failover"):
        others = [id for id in resolver["Failover"].get("Targets") or () if id != resolver["Target"]]
        return node | {
            "Resolver": resolver | {"Failover": resolver["Failover"] | {"Targets": others} if others else None}
        }
    return node

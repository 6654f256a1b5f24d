"""A peer's exported protocol, resolver and splitter, from its entries to the plan of the importing upstream."""

from typing import Any

import msgspec
import pytest

from node.backend.protocol.wire import QueryReply, QueryRequest, encode
from node.backend.selection.peer_plans import with_exports
from node.multicluster.peering.importing import SPLITS_MAX, import_reply
from raftstate.entries.compiler import compile_plan
from raftstate.model.proxy.plan import NO_INSTANCES, Plan, ResolverNode, Split, SplitterNode
from raftstate.model.rows.peering import ExportedService, ExportedSplit, ExportedTarget
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from raftstate.state.peer_queries import PEER_QUERIES
from tests.support.state.commands import PEERING_SETUP
from tests.support.state.log import Log

SUBSETS = {"Subsets": {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}}
HTTP = {"defaults": {"Protocol": "http"}}
CANARY = {
    "resolver": SUBSETS,
    "splitter": {"Splits": [{"Weight": 10, "ServiceSubset": "v2"}, {"Weight": 90, "ServiceSubset": "v1"}]},
}
TO_PEER = {"Peer": "eu", "Service": "api"}


def imported(rows: list[ExportedService]) -> list[ExportedService]:
    data = encode(QueryReply(1, 1, True, 0, msgspec.Raw(to_msgpack(rows))))
    reply = import_reply(QueryRequest("peering.exports", {}), "peering.exports", data)
    return msgspec.msgpack.decode(reply.value, type=list[ExportedService])


def exported(entries: dict[str, Any], *, opt_in: bool = True) -> ExportedService:
    """Return ``api`` as the peer gets it. ``next`` is exported too. ``entries``: those of ``api``, by kind."""
    log, consumers = Log(), [{"Peer": "us"}]
    log.do(PEERING_SETUP[-1])
    for kind, entry in entries.items():
        log.do(c.SetConfigEntry(f"service-{kind}", "api", entry))
    services = [
        {"Name": "api", "Consumers": consumers, "ApplyResolverAndSplitter": opt_in},
        {"Name": "api", "Consumers": [{"Peer": "other"}], "ApplyResolverAndSplitter": True},
        {"Name": "next", "Consumers": consumers},
    ]
    log.do(c.SetConfigEntry("exported-services", "default", {"Services": services}))
    return imported(PEER_QUERIES["peering.exports"].run(log.machine.store, "us").value)[0]


def plan_for(export: ExportedService, **local: Any) -> Plan:
    """Return the plan of an upstream to the peer; with ``local`` entries, that of the local service ``shop``."""

    def lookup(kind: str, name: str) -> Any:
        return local.get(kind.removeprefix("service-")) if name == "shop" else None

    plan = compile_plan("shop", lookup, "dc1") if local else compile_plan("api", lookup, "dc1", cluster="peer:eu")
    return with_exports(plan, {id: export for id, target in plan.targets.items() if target.cluster})


def shares(plan: Plan) -> list[tuple[float, str]]:
    start, result = plan.nodes[plan.start], []
    for split in start.splits if isinstance(start, SplitterNode) else (Split(100, plan.start),):
        node = plan.nodes[split.next_node]
        assert isinstance(node, ResolverNode)
        targets = [plan.targets[id] for id in (node.target, *node.failover)]
        names = ["none" if t.remote_filter == NO_INSTANCES else t.subset or t.service for t in targets]
        result.append((split.weight, " ".join(names)))
    return result


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        ({}, [(100, "api")]),
        ({"resolver": {**SUBSETS, "DefaultSubset": "v1"}}, [(100, "v1")]),
        (CANARY, [(90, "v1"), (10, "v2")]),
        ({**HTTP, **CANARY, "router": {"Routes": []}}, [(90, "v1"), (10, "v2")]),
        ({"resolver": {"Redirect": {"Service": "next"}}}, [(100, "next")]),
        ({"resolver": {"Redirect": {"Service": "private"}}}, [(100, "none")]),
        ({"splitter": {"Splits": [{"Weight": 50}, {"Weight": 50, "Service": "private"}]}}, [(100, "api")]),
        (
            {"resolver": {"Failover": {"*": {"Targets": [{"Peer": "asia"}, {"Service": "next"}]}}}},
            [(100, "api next")],
        ),
    ],
)
def test_calls_follow_the_exporters_entries_only_if_it_opts_in(entries: dict[str, Any], expected: Any) -> None:
    assert shares(plan_for(exported(entries))) == expected
    assert shares(plan_for(exported(entries, opt_in=False))) == [(100, "api")]


def test_the_exporters_splits_combine_with_local_ones() -> None:
    export, failover = exported(CANARY), {"Failover": {"*": {"Targets": [TO_PEER]}}}
    assert shares(plan_for(export, resolver=failover)) == [(90, "shop v1"), (10, "shop v2")]
    splitter = {"Splits": [{"Weight": 50}, {"Weight": 50, "Service": "old"}]}
    plan = plan_for(export, resolver={"Redirect": TO_PEER}, splitter=splitter)
    assert shares(plan) == [(45, "v1"), (5, "v2"), (50, "old")]


@pytest.mark.parametrize(
    ("protocol", "local", "expected"),
    [
        ("http", {}, "http2"),
        ("grpc", {}, "grpc"),
        ("tcp", {}, ""),
        ("grpc", {"resolver": {"Redirect": TO_PEER}}, "grpc"),
        ("grpc", {"resolver": {"Redirect": TO_PEER}, "defaults": {"Protocol": "tcp"}}, "tcp"),
        ("http", {"resolver": {"Failover": {"*": {"Targets": [TO_PEER]}}}}, ""),
    ],
)
def test_the_exported_protocol_applies_unless_a_local_service_decides(
    protocol: str, local: dict[str, Any], expected: str
) -> None:
    assert plan_for(ExportedService("api", protocol), **local).protocol == expected


def test_a_peers_splits_are_validated() -> None:
    targets = (ExportedTarget("api\n"), ExportedTarget(""), ExportedTarget("api"))
    weights = (float("nan"), float("inf"), -1.0, 0.0, *[1.0] * 100)
    (row,) = imported([ExportedService("api", splits=tuple(ExportedSplit(weight, targets) for weight in weights))])
    assert row.splits == (ExportedSplit(1.0, (ExportedTarget("api"),)),) * SPLITS_MAX

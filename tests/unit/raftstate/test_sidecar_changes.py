"""Upstream instance deltas are minimal, and applying them reproduces the new upstreams exactly."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftstate.model.proxy.external import ExternalEndpoint, ExternalService
from raftstate.model.proxy.plan import GatewayRoute, Plan, ResolverNode, SplitterNode, Target
from raftstate.model.proxy.sidecar import (
    Endpoint,
    GatewayListener,
    ListenerCertificate,
    ListenerTls,
    SidecarUpdate,
    SidecarUpstream,
    Splice,
    UpstreamChange,
)
from raftstate.model.proxy.sidecar_changes import DeltaDecoder, DeltaEncoder, changes_of, with_changes
from raftstate.model.wire import to_json

EVERYONE = tuple(Endpoint(f"n{n}", "10.0.0.1", n, "web", f"web-{n}") for n in range(30))
lists = st.lists(st.integers(0, 29), unique=True).map(lambda places: tuple(EVERYONE[n] for n in sorted(places)))


def upstream(endpoints: tuple[Endpoint, ...] = (), **fields: object) -> SidecarUpstream:
    return msgspec.structs.replace(SidecarUpstream("web", "web", "", 0, endpoints=endpoints), **fields)


@given(st.tuples(lists, lists, lists), st.tuples(lists, lists, lists))
def test_a_delta_transforms_one_list_into_the_other(
    old: tuple[tuple[Endpoint, ...], ...], new: tuple[tuple[Endpoint, ...], ...]
) -> None:
    before, after = (
        (upstream(), upstream(one, targets={"v1": two}, deregistered=three, name="api"))
        for one, two, three in (old, new)
    )
    changes = changes_of(before, after)
    assert changes is not None
    sent = msgspec.json.decode(to_json(changes), type=tuple[UpstreamChange, ...])
    assert with_changes(before, sent) == after
    put = [one for each in sent for splice in each.endpoints for one in splice.put]
    assert len(put) == len(set(map(id, new[0])) - set(map(id, old[0]))), "what stays is not sent again"


def test_other_changes_are_sent_in_full() -> None:
    before = (upstream(EVERYONE, targets={"a": ()}),)
    for after in (
        (*before, upstream(name="other")),
        (),
    ):
        assert changes_of(before, after) is None


@pytest.mark.parametrize(
    "change",
    [
        UpstreamChange("other"),
        UpstreamChange("web", targets={"v1": (Splice(0, 1),)}),
        UpstreamChange("web", endpoints=(Splice(30, 1),)),
        UpstreamChange("web", endpoints=(Splice(2, 1), Splice(1, 1))),
        UpstreamChange("web", endpoints=(Splice(-1, 1),)),
    ],
)
def test_changes_of_other_upstreams_are_refused(change: UpstreamChange) -> None:
    with pytest.raises(ValueError, match=r"does not match|unknown (upstream|target)"):
        with_changes((upstream(EVERYONE),), (change,))


def tables(values: list[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.dictionaries(st.sampled_from("abc"), st.sampled_from(values))


plans = st.builds(
    Plan,
    st.just("/edge/web"),
    start=st.sampled_from("ab"),
    nodes=tables([ResolverNode("a"), ResolverNode("b"), SplitterNode(())]),
    targets=tables([Target("a", "a"), Target("a", "a", protocol="grpc")]),
    http_routes=tables([GatewayRoute(("*",), ()), GatewayRoute(("a.example",), ())]),
    start_nodes=tables(["a", "b"]),
)
certificates = st.lists(st.builds(ListenerCertificate, st.sampled_from("abcd"), st.just("key"))).map(tuple)
listeners = st.builds(
    GatewayListener, st.none() | st.builds(ListenerTls, certificates), head_bytes_max=st.integers(0, 1)
)
upstreams = st.builds(
    upstream,
    lists,
    plan=st.none() | plans,
    listener=st.none() | listeners,
    targets=tables([(), EVERYONE[:3], EVERYONE[1:]]),
    error=st.sampled_from(["", "wrong"]),
)
external = tables([1, 2]).map(
    lambda ports: tuple(
        ExternalService(name, endpoints=(ExternalEndpoint("h", ports[name]),)) for name in sorted(ports)
    )
)
updates = st.builds(
    SidecarUpdate, st.just(1), upstreams=st.none() | st.tuples(upstreams), external=st.none() | external
)


@given(st.lists(updates, max_size=5))
def test_a_stream_of_changes_gives_the_same_updates(sent: list[SidecarUpdate]) -> None:
    shortener, expander = DeltaEncoder(), DeltaDecoder()
    for update in sent:
        line = msgspec.json.decode(to_json(shortener.encode_delta(update)), type=SidecarUpdate)
        assert expander.apply_delta(line) == update

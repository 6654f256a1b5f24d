"""Which on-demand upstreams a sidecar keeps."""

from msgspec.structs import replace

from proxy.control.on_demand import EVICTABLE_S, IDLE_S, OnDemandUpstreams
from raftstate.model.proxy.sidecar import SidecarUpdate, SidecarUpstream
from raftstate.model.proxy.sidecar_changes import DeltaDecoder, DeltaEncoder
from raftstate.model.proxy.transparent import ON_DEMAND_MAX

DECLARED = SidecarUpstream("db", "db", "", 21000)
API = SidecarUpstream("api.virtual", "api", "", 0, on_demand=True)


def test_an_upstream_outlives_a_restart_of_the_agent_and_is_dropped_when_idle() -> None:
    upstreams = OnDemandUpstreams()
    assert upstreams.merge((DECLARED, API), 0) == (DECLARED, API), "the previous process used it"
    assert upstreams.merge((DECLARED,), 1) == (DECLARED, API)
    assert not upstreams.use([API.name], 10)
    upstreams.expire(IDLE_S + 9)
    assert upstreams.names == [API.name]
    upstreams.expire(IDLE_S + 10)
    assert (upstreams.names, upstreams.merge((DECLARED, API), IDLE_S + 10)) == ([], (DECLARED,))
    assert upstreams.fall_back() is None
    assert upstreams.use([API.name], 2 * IDLE_S)
    assert upstreams.fall_back() == (DECLARED, API)


def test_a_preloaded_upstream_is_applied_only_when_it_is_needed() -> None:
    other = replace(API, name="other.virtual")
    upstreams = OnDemandUpstreams()
    upstreams.is_preloaded = True
    assert upstreams.merge((DECLARED, API, other), 0) == (DECLARED,)
    upstreams.expire(2 * IDLE_S)
    upstreams.use([API.name], 2 * IDLE_S)
    assert upstreams.take_reserve() == (DECLARED, API)

    assert upstreams.merge((DECLARED,), 2 * IDLE_S) == (DECLARED, API), "the agent has restarted"
    upstreams.use([other.name], 2 * IDLE_S)
    assert upstreams.take_reserve() is None
    assert upstreams.fall_back() == (DECLARED, API, other)


def test_at_the_limit_only_an_idle_upstream_makes_room() -> None:
    upstreams = OnDemandUpstreams()
    upstreams.use(map(str, range(ON_DEMAND_MAX)), 0)
    upstreams.use(["0"], 1)
    assert not upstreams.use(["new"], EVICTABLE_S - 1)
    assert upstreams.use(["new"], EVICTABLE_S)
    assert (len(upstreams.names), {"0", "1", "new"} & set(upstreams.names)) == (ON_DEMAND_MAX, {"0", "new"})


def test_adding_or_dropping_one_does_not_resend_the_others() -> None:
    encoder, decoder, other = DeltaEncoder(), DeltaDecoder(), replace(API, name="other.virtual")
    decoder.apply_delta(encoder.encode_delta(SidecarUpdate(1, upstreams=(DECLARED, API))))
    failing = replace(other, error="no route")
    for upstreams in ((DECLARED, API, other), (DECLARED, other), (DECLARED, failing), (DECLARED,)):
        line = encoder.encode_delta(SidecarUpdate(2, upstreams=upstreams))
        assert (line.upstreams, len(line.changes or ())) == (None, 1)
        assert decoder.apply_delta(line).upstreams == upstreams

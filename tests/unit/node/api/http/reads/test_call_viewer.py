"""A prediction tells a token that hidden calls exist, but not whose they are."""

from functools import partial
from types import SimpleNamespace

from node.api.http.reads.call_viewer import HIDDEN, Viewer
from node.api.http.requests.context import Context
from node.backend.acl.reading import Reader
from node.backend.acl.tokens import Principal
from node.backend.protocol.call_rpcs import CallEvidence, RememberedPair, ServiceEvidence
from node.observability.traffic.decisions import OTHER_SERVICE
from node.observability.traffic.simulate import Effect, Gap
from raftstate.acl import DENY, compile_rules, parse_rules

SINCE, NOW = 100.0, 200.0
ALL_BUT = 'service_prefix "" { policy = "read" }\n'
NO_SECRET = ALL_BUT + 'service "secret" { policy = "deny" }'


def context(rules: str | None) -> SimpleNamespace:
    """``rules`` is None for a token that may read everything."""
    reader = None if rules is None else Reader(Principal("a", compile_rules(parse_rules(rules), DENY)), None)
    ctx = SimpleNamespace(reader=reader)
    ctx.may_read = partial(Context.may_read, ctx)
    return ctx


def viewer(rules: str | None, origin: str | None = None) -> Viewer:
    return Viewer(context(rules), context(origin))


def gaps(rules: str, *pairs: RememberedPair, **services: ServiceEvidence) -> list[Gap]:
    return list(viewer(rules).gaps(CallEvidence(list(pairs), [], services, {}), SINCE, NOW))


def called(source: str, destination: str, *, calls: int = 1, at: float = SINCE) -> RememberedPair:
    return RememberedPair(source, destination, calls=calls, last_call=at)


def test_a_pair_takes_both_services_and_the_intentions_in_both_datacenters() -> None:
    pair = called("web@dc2", "api")
    assert viewer(None).sees(pair)
    assert viewer(NO_SECRET, NO_SECRET).sees(pair)
    for rule in (
        'service "web" { policy = "deny" }',
        'service "web@dc2" { policy = "deny" }',
        'service "api" { policy = "deny" intentions = "read" }',
        'service "api" { policy = "read" intentions = "deny" }',
    ):
        assert not viewer(ALL_BUT + rule, None).sees(pair), rule
        assert not viewer(None, ALL_BUT + rule).sees(pair), rule


def test_only_a_recent_call_of_a_hidden_caller_leaves_a_gap() -> None:
    harmless = called("web", "api"), called("secret", "api", calls=0), called("secret", "api", at=SINCE - 1)
    assert gaps(NO_SECRET, *harmless, api=ServiceEvidence()) == []
    (gap,) = gaps(NO_SECRET, called("secret", "api"), api=ServiceEvidence())
    assert (gap.service, gap.reason, gap.hides_rules) == ("api", HIDDEN, False)


def test_a_gap_covers_every_caller_that_may_be_hidden() -> None:
    rules = NO_SECRET + '\nservice "db@dc2" { policy = "deny" }'
    (gap,) = gaps(rules, called("db@dc2", "api"), api=ServiceEvidence())
    assert [gap.hides(name) for name in ("db", "secret", OTHER_SERVICE, "web")] == [True, True, True, False]


def test_a_hidden_service_has_one_gap_without_its_cause() -> None:
    silent = ServiceEvidence(is_silent=True)
    hidden = Gap("secret", HIDDEN, hides_rules=True)
    assert gaps(NO_SECRET, secret=ServiceEvidence()) == []
    assert gaps(NO_SECRET, called("web", "secret"), secret=ServiceEvidence()) == [hidden]
    first, last = gaps(NO_SECRET, secret=silent, web=silent)
    assert first == hidden
    assert (last.service, "has reported recently" in last.reason) == ("web", True)


def test_the_rows_of_hidden_services_become_one_without_a_name() -> None:
    rows = [Effect("*", name, "depends", "", "", 0, "", HIDDEN) for name in ("db", "web", "mail")]
    shown = viewer('service "web" { policy = "read" }').anonymized(rows)
    assert [row.destination for row in shown] == ["web", "*"]
    assert viewer(ALL_BUT).anonymized(rows) == rows

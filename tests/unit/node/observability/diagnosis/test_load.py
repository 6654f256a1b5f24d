"""The findings about overloaded servers."""

from node.backend.overload.callers import costliest
from node.backend.protocol.load_rpcs import CallerLoad, Load, ServerLoad
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.rules import load

GREEDY = CallerLoad("s1", "web-7", "6a12", "kv.list", requests=10, cpu_seconds=30)
THROTTLED = CallerLoad("s1", "web-1", "", "kv.get", requests=10, rejected=4)


def texts(server: ServerLoad, *callers: CallerLoad) -> list[str]:
    evidence = Evidence(load=Load(callers, (server,)))
    return [finding.text for rule in (load.elections, load.stalls, load.throttling) for finding in rule(evidence)]


def test_a_rolling_restart_one_pause_or_a_costly_caller_is_no_finding() -> None:
    assert texts(ServerLoad("s1", leader_changes=3, stalls=1, stalled_seconds=60), GREEDY) == []


def test_elections_and_stalls_name_the_caller() -> None:
    findings = texts(ServerLoad("s1", 6, 3, 9.0, 8.0), GREEDY)
    assert ["kv.list from web-7 with token 6a12" in text for text in findings] == [True, True]


def test_no_caller_is_blamed_for_a_paused_server() -> None:
    (text,) = texts(ServerLoad("s1", 0, 3, 9.0, 0.1), GREEDY)
    assert text.endswith("It was paused, or waiting for its host")


def test_a_throttled_caller_is_reported_although_it_is_cheap() -> None:
    (text,) = texts(ServerLoad("s1"), *costliest([THROTTLED, GREEDY], 1))
    assert text == "s1 has throttled kv.get from web-1 in the last 10 min: it rejected 4 of 10 requests"

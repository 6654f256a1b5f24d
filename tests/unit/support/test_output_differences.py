"""A row of the comparison of outputs excuses only the output that it computes."""

from tests.support.consul.outputs.comparison import Deliberate, differences

AGENT = Deliberate("The name differs.", "", "request", lambda headers: headers | {"User-Agent": "Lictor"})
CONSUL = {"request": {"User-Agent": "Consul"}, "status": ["passing"]}


def test_the_computed_output_is_accepted() -> None:
    assert differences(CONSUL, CONSUL | {"request": {"User-Agent": "Lictor"}}, [AGENT]) == []


def test_any_other_output_is_reported() -> None:
    assert differences(CONSUL, {"request": {"User-Agent": "Consul", "Accept": "*/*"}}, [AGENT]) == [
        '/request/User-Agent: expected "Lictor", but got "Consul"',
        '/request/Accept: expected "(absent)", but got "*/*"',
        '/status: expected ["passing"], but got "(absent)"',
    ]


def test_a_row_that_changes_nothing_is_reported() -> None:
    assert differences(CONSUL, CONSUL, [AGENT._replace(cases="req")]) == [f"this row changes nothing: {AGENT.text}"]

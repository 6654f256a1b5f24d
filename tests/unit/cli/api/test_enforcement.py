"""What a command prints when some proxies do not confirm a change."""

import pytest

from cli.api.enforcement import print_report
from cli.errors import NotEnforced
from cli.terminal.flags import Args
from node.api.client.results import EnforcementProblem, EnforcementReport
from node.api.desired_state.narrowing import of_services

ARGS = Args({}, [], [])


def report_of(verdict: str, hosts: int) -> EnforcementReport:
    """Each host has two proxies, and one more proxy is hidden."""
    problem: EnforcementProblem = {
        "State": "down",
        "Reason": "",
        "Message": "the host is down",
        "Datacenter": "",
        "Count": 2 * hosts + 1,
        "Proxies": [{"Node": f"h{number}", "ID": id, "Service": "db"} for number in range(hosts) for id in "ab"],
    }
    return {"Verdict": verdict, "Enforced": 0, "Problems": [problem], "Index": 1}


@pytest.mark.parametrize(("hosts", "others"), [(5, "1 more proxy"), (50, "91 more proxies")])
def test_a_warning_names_five_hosts(capsys: pytest.CaptureFixture[str], hosts: int, others: str) -> None:
    print_report(ARGS, of_services("db"), report_of("unconfirmed", hosts))
    lines = capsys.readouterr().err.splitlines()
    named = ", ".join(f"h{number} (a, b)" for number in range(5))
    assert lines[0] == f"Warning: cannot confirm: {named}, {others}: the host is down"
    assert ("To list all hosts: lictor intentions confirm -json db" in lines) == (hosts > 5)


def test_a_failure_names_every_host_that_needs_repair() -> None:
    with pytest.raises(NotEnforced, match=r"h49 \(a, b\), 1 more proxy"):
        print_report(ARGS, of_services("db"), report_of("not-enforced", 50))

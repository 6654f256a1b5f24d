"""Which agent ``lictor migrate host`` asks to leave, and how long it waits for one that has exited."""

import subprocess
from types import SimpleNamespace

import pytest

from cli.api.client import Api
from cli.commands.migrate.programs import AgentExited, Side, leave, wait_for_agent
from cli.commands.migrate.units.client import ClientUnits
from node.api.client.client import VERSION_PATH
from node.api.client.errors import AgentDown
from node.host import systemctl
from tests.support.api import fake_agent
from tests.support.promises import PATIENCE_S

LEAVE = "/v1/agent/leave"
VERSIONS = {Side.LICTOR: fake_agent.LICTOR_VERSION, Side.CONSUL: (404, b"")}


@pytest.mark.parametrize("asked", Side)
@pytest.mark.parametrize("running", Side)
def test_only_the_agent_that_is_being_stopped_is_asked_to_leave(asked: Side, running: Side) -> None:
    with fake_agent.agent(lambda number, path: (200, b""), VERSIONS[running]) as agent:
        leave(Api(agent.address), asked)
    assert [path for _, path, _ in agent.requests] == [LEAVE] * (asked is running)


@pytest.mark.parametrize("asked", Side)
def test_a_retry_does_not_reach_the_agent_that_has_taken_the_port(asked: Side) -> None:
    leaves = []

    def respond(number: int, path: str) -> fake_agent.Reply:
        running = asked.other if leaves else asked
        if path == VERSION_PATH:
            return VERSIONS[running]
        leaves.append(running)
        return (429, b"rate limit exceeded") if running is asked else (200, b"")

    with fake_agent.agent(respond) as agent:
        leave(Api(agent.address), asked)
    assert leaves == [asked]
    assert agent.requests[-1][1] == VERSION_PATH


def units_in(state: str, jobs: str, monkeypatch: pytest.MonkeyPatch) -> ClientUnits:
    def run(verb: str, *words: str) -> subprocess.CompletedProcess[str]:
        if verb == "list-jobs":
            return subprocess.CompletedProcess(words, 0, jobs if words[-1] in jobs.split() else "")
        return subprocess.CompletedProcess(words, 0 if state == "active" else 3, f"{state}\n")

    monkeypatch.setattr(systemctl, "run_systemctl", run)
    units = ClientUnits.__new__(ClientUnits)
    units._record = SimpleNamespace(unit="consul.service")
    return units


def responding_after(failures: int):
    errors = [AgentDown("connection refused")] * failures

    def obstacle() -> str:
        if errors:
            raise errors.pop()
        return ""

    return obstacle, errors


@pytest.mark.parametrize("state", ["inactive", "failed"])
@pytest.mark.parametrize(("side", "unit"), [(Side.LICTOR, "lictor-agent"), (Side.CONSUL, "consul.service")])
def test_the_wait_ends_at_once_if_the_agent_has_exited(
    state: str, side: Side, unit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    obstacle, _ = responding_after(1)
    with pytest.raises(AgentExited, match=f"^{side}'s agent has exited. See journalctl -u {unit}$"):
        wait_for_agent(units_in(state, "", monkeypatch), side, obstacle, PATIENCE_S)


@pytest.mark.parametrize(
    ("state", "jobs"),
    [("active", ""), ("activating", ""), ("deactivating", ""), ("failed", "7 lictor-agent.service start waiting")],
)
def test_the_wait_continues_while_systemd_may_start_the_agent(
    state: str, jobs: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    obstacle, errors = responding_after(2)
    wait_for_agent(units_in(state, jobs, monkeypatch), Side.LICTOR, obstacle, PATIENCE_S)
    assert errors == []

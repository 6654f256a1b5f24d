"""What ``lictor drain`` and ``lictor undrain`` wait for."""

import time
from collections.abc import Callable

import msgspec
import pytest

from cli.main import main
from raftstate.model.proxy.draining import OPEN_CALLS_PATH, InstanceCalls, OpenCalls
from tests.support.api.fake_agent import Reply, agent
from tests.support.timing.virtual_time import STARTED_AT, VirtualClock

IDLE = InstanceCalls(
    "api-1", "api", accepts_calls=True, has_proxy=True, calls=OpenCalls(activity=7), critical_checks=()
)
State = Callable[[float], InstanceCalls]
"""Returns the instance at a time since the command began."""
Run = Callable[[str, State], tuple[int, float]]


def instance(**fields: object) -> InstanceCalls:
    return msgspec.structs.replace(IDLE, **fields)


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run a command with a timeout of 3 s. Return its exit code, and how long it took."""
    clock = VirtualClock()
    monkeypatch.setattr(time, "monotonic", clock.monotonic)
    monkeypatch.setattr(time, "sleep", clock.sleep)

    def run(command: str, state: State) -> tuple[int, float]:
        def reply(number: int, path: str) -> Reply:
            if path.startswith(OPEN_CALLS_PATH):
                return 200, msgspec.json.encode([state(clock.now - STARTED_AT)])
            return 200, b'{"api-1": {}}' if path.startswith("/v1/agent/services") else b"[]"

        name, *flags = command.split()
        with agent(reply) as fake:
            code = main([name, *flags, "-timeout", "3s", "-http-addr", fake.address, "api-1"])
        (maintenance,) = (path for method, path, _ in fake.requests if method == "PUT")
        assert maintenance.startswith("/v1/agent/service/maintenance/api-1?")
        assert f"enable={str(name == 'drain').lower()}" in maintenance
        return code, clock.now - STARTED_AT

    return run


@pytest.mark.parametrize(
    "busy",
    [
        pytest.param(lambda at_s: instance(calls=OpenCalls(requests={"web": 1}, activity=7)), id="a request"),
        pytest.param(lambda at_s: instance(calls=OpenCalls(connections={"web": 1}, activity=7)), id="a connection"),
        pytest.param(lambda at_s: instance(calls=OpenCalls(activity=int(4 * at_s))), id="short calls"),
        pytest.param(lambda at_s: instance(calls=None), id="a silent proxy"),
    ],
)
@pytest.mark.parametrize(("busy_s", "code"), [(2, 0), (99, 1)])
def test_a_drain_waits_until_the_calls_have_ended(run: Run, busy: State, busy_s: float, code: int) -> None:
    exit_code, took_s = run("drain", lambda at_s: busy(at_s) if at_s < busy_s else IDLE)
    assert exit_code == code
    assert min(busy_s, 3) <= took_s < 5


def test_a_call_after_a_quiet_moment_restarts_the_wait(run: Run) -> None:
    assert run("drain", lambda at_s: instance(calls=OpenCalls(activity=int(at_s >= 0.75)))) == (0, 1.75)


def test_without_a_proxy_there_is_nothing_to_wait_for(run: Run) -> None:
    assert run("drain", lambda at_s: instance(calls=None, has_proxy=False)) == (0, 0)


@pytest.mark.parametrize(
    ("command", "later", "code"),
    [
        ("undrain", IDLE, 1),
        ("undrain", instance(calls=OpenCalls(activity=8)), 0),
        ("undrain", instance(calls=OpenCalls(connections={"web": 1}, activity=7)), 0),
        pytest.param("undrain", instance(calls=OpenCalls()), 1, id="its proxy has restarted"),
        ("undrain", instance(calls=OpenCalls(activity=8), critical_checks=("ready",)), 1),
        ("undrain", instance(accepts_calls=False), 0),
        ("undrain -healthy", IDLE, 0),
    ],
)
def test_an_undrain_waits_for_health_and_a_new_call(run: Run, command: str, later: InstanceCalls, code: int) -> None:
    drained = instance(critical_checks=("maintenance",))
    assert run(command, lambda at_s: later if at_s >= 1 else drained) == (code, 3 if code else 1)

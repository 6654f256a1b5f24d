"""An agent's watch gets each event that is fired after the agent's start, once."""

import base64
import json
import os
import signal
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest

from cli.local.chaos.system_faults import clock_skew_prefix
from tests.support.consul.outputs.agent import Agent, agent
from tests.support.consul.outputs.handlers import Handler
from tests.support.nodes.agent_process import LICTOR, AgentProcess
from tests.support.nodes.processes import need
from tests.support.promises import PATIENCE_S, wait_until


def fire(target: Agent, *payloads: str) -> None:
    for payload in payloads:
        target.call("PUT", "event/fire/deploy", payload.encode())


def handled(handler: Handler, until: str) -> list[str]:
    runs = handler.take(f'"{base64.b64encode(until.encode()).decode()}"')
    return [base64.b64decode(event["Payload"]).decode() for line in runs for event in json.loads(line)]


def save(server: Agent) -> bytes:
    with urllib.request.urlopen(f"http://{server.address}/v1/snapshot", timeout=PATIENCE_S) as response:
        return bytes(response.read())


@pytest.mark.slow
def test_a_restore_repeats_no_event(tmp_path: Path) -> None:
    handler = Handler(tmp_path / "runs")
    with agent(LICTOR, tmp_path, {}) as server:
        empty = save(server)
        fire(server, "before the start")
        old = save(server)
        server.call("PUT", "snapshot", empty)
        server.stop()
        server.configure({"watches": [{"type": "event", "args": handler.command}]})
        server.start()
        fire(server, "v1")
        assert handled(handler, "v1") == ["v1"]
        for snapshot, payload in ((old, "v2"), (save(server), "v3")):
            server.call("PUT", "snapshot", snapshot)
            fire(server, payload)
            assert handled(handler, payload) == [payload]


@pytest.mark.external
@pytest.mark.parametrize("skew_s", [-120, 120])
def test_a_client_with_a_wrong_clock_misses_no_event_while_it_is_cut_off(tmp_path: Path, skew_s: int) -> None:
    need("faketime")
    handler = Handler(tmp_path / "runs")
    (tmp_path / "client").mkdir()
    client = Agent((*clock_skew_prefix(skew_s), *LICTOR), tmp_path / "client")
    flags = "-config-file", str(client.directory / "agent.json")
    key = {"encrypt": base64.b64encode(os.urandom(32)).decode()}
    with agent(LICTOR, tmp_path, key) as server, ExitStack() as cleanup:
        cleanup.callback(client.stop)
        role = key | {"node_name": "client", "server": False, "bootstrap": False}
        servers = [f"127.0.0.1:{server.ports['serf_lan']}"]
        client.configure(role | {"retry_join": servers, "watches": [{"type": "event", "args": handler.command}]})
        fire(server, "before the join")
        client.start()
        fire(client, "v1")
        assert handled(handler, "v1") == ["v1"]
        client.stop()
        fire(server, "while it is down")
        server.stop()
        with AgentProcess(client.log, *flags, program=client.program) as started:
            wait_until(lambda: client.call("GET", "agent/services") == {}, ignoring=(OSError,))
            started.process.send_signal(signal.SIGSTOP)  # so that its first list already has the events
            payloads = [f"n{number}" for number in range(200)]
            try:
                server.start()
                fire(server, *payloads)
            finally:
                started.process.send_signal(signal.SIGCONT)
            assert handled(handler, payloads[-1]) == payloads

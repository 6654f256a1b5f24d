"""Health checks: results of each kind, thresholds, limits, and that runs never overlap."""

import asyncio
import itertools
import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import h2.config
import h2.connection
import h2.events
import pytest
from aiohttp import web
from hypothesis import given
from hypothesis import strategies as st

from node.agent.checks import manager
from node.agent.checks.http2 import grpc_result, pack_request
from node.agent.checks.probes import probe_for
from node.agent.checks.runner import CheckResult, CheckRunner, Thresholds, run_probe
from node.config.definitions.services_and_checks import CheckDefinition
from raftstate.model.rows.catalog import CRITICAL, PASSING, WARNING, Node, ServiceInstance
from raftstate.state import commands
from tests.support.api.http_api import serving
from tests.support.promises import PATIENCE_S, eventually


async def once(definition: CheckDefinition) -> CheckResult:
    probe = probe_for(definition)
    assert probe is not None
    return await run_probe(probe, definition)


@asynccontextmanager
async def web_app(status: int, body: str = "ok", delay_s: float = 0.0) -> AsyncIterator[str]:
    async def handle(request: web.Request) -> web.Response:
        await asyncio.sleep(delay_s)
        return web.Response(status=status, text=body)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handle)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def closed_port() -> int:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        return int(held.getsockname()[1])


@pytest.mark.parametrize(
    ("code", "status"), [(200, PASSING), (204, PASSING), (429, WARNING), (500, CRITICAL), (404, CRITICAL)]
)
async def test_http(code: int, status: str) -> None:
    async with web_app(code) as address:
        verdict = await once(CheckDefinition(http=f"http://{address}/health", interval=1))
        assert verdict.status == status
        assert str(code) in verdict.output


async def test_http_bounds_output_and_time() -> None:
    async with web_app(200, "x" * 100_000 + "the end") as address:
        for limit in (20, 4096, 100_000):
            verdict = await once(CheckDefinition(http=f"http://{address}/", interval=1, output_max_size=limit))
            start, _, body = verdict.output.partition(" Output: ")
            assert start == f"HTTP GET http://{address}/: 200 OK"
            assert (len(body), body.endswith("xxthe end")) == (min(limit, 4096), True)
    async with web_app(200, delay_s=30) as address:
        verdict = await once(CheckDefinition(http=f"http://{address}/", interval=1, timeout=0.05))
        assert (verdict.status, "0.05 s" in verdict.output) == (CRITICAL, True)


async def test_tcp_and_udp() -> None:
    async with web_app(200) as address:
        assert (await once(CheckDefinition(tcp=address, interval=1))).status == PASSING
    closed = f"127.0.0.1:{closed_port()}"
    assert await once(CheckDefinition(tcp=closed, interval=1)) == CheckResult(
        CRITICAL, f"{closed}: Connection refused", is_refused=True
    )
    missing = CheckDefinition(args=("/no/such/program",), interval=1)
    assert await once(missing) == CheckResult(CRITICAL, "/no/such/program: No such file or directory")
    assert (await once(CheckDefinition(udp=closed, interval=1, timeout=0.5))).status == CRITICAL
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as quiet:
        quiet.bind(("127.0.0.1", 0))
        target = f"127.0.0.1:{quiet.getsockname()[1]}"
        assert (await once(CheckDefinition(udp=target, interval=1, timeout=1))).status == PASSING


@pytest.mark.parametrize(("code", "status"), [(0, PASSING), (1, WARNING), (2, CRITICAL)])
async def test_script(code: int, status: str) -> None:
    verdict = await once(CheckDefinition(args=("sh", "-c", f"echo said; exit {code}"), interval=1))
    assert (verdict.status, verdict.output) == (status, "said\n")


async def test_script_is_killed_with_its_children(tmp_path: Path) -> None:
    mark = tmp_path / "pid"
    script = f"sleep 60 & echo $! > {mark}; wait"
    for timeout_s in (0.3, 3.0, 30.0):
        verdict = await once(CheckDefinition(args=("sh", "-c", script), interval=1, timeout=timeout_s))
        assert verdict.status == CRITICAL
        if mark.exists():  # on a crowded machine it may be killed before it has begun
            break
    child = Path(f"/proc/{mark.read_text().strip()}/stat")
    await eventually(lambda: not child.exists() or " Z " in child.read_text())


async def test_a_script_that_takes_too_long_shows_what_it_has_written() -> None:
    for timeout_s in (0.5, 5.0, 50.0):
        definition = CheckDefinition(args=("sh", "-c", "echo begun; sleep 100"), interval=1, timeout=timeout_s)
        verdict = await once(definition)
        assert verdict.status == CRITICAL
        if verdict.output.endswith("begun\n"):  # on a crowded machine it may be killed before it has begun
            break
    told = {0.5: "500ms", 5.0: "5s", 50.0: "50s"}[timeout_s]
    assert verdict.output == f"Timed out ({told}) running check\n\nbegun\n"


async def test_a_background_process_holding_stdout_does_not_block_the_check(tmp_path: Path) -> None:
    mark = tmp_path / "pid"
    script = f"setsid sh -c 'echo $$ > {mark}; exec sleep 100' & wait"
    for timeout_s in (0.5, 5.0, 50.0):
        async with asyncio.timeout(timeout_s + PATIENCE_S / 2):
            verdict = await once(CheckDefinition(args=("sh", "-c", script), interval=1, timeout=timeout_s))
        assert verdict.output.startswith("Timed out")
        if mark.exists() and mark.read_text():  # on a crowded machine it may be killed before it has begun
            break
    os.kill(int(mark.read_text()), signal.SIGKILL)


async def test_long_script_output_is_truncated_with_a_note() -> None:
    definition = CheckDefinition(args=("seq", "1", "3000"), interval=1, output_max_size=10)
    assert (await once(definition)).output == "Captured 10 of 13893 bytes\n...\n2999\n3000\n"


async def test_processes_started_by_a_script_outlive_it(tmp_path: Path) -> None:
    go, done = tmp_path / "go", tmp_path / "done"
    script = f"(until [ -e {go} ]; do sleep 0.05; done; echo > {done}) >/dev/null 2>&1 &"
    assert (await once(CheckDefinition(args=("sh", "-c", script), interval=1))).status == PASSING
    go.touch()
    await eventually(done.exists)


async def h2_server(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, answer: int) -> None:
    """Answer a gRPC health question with a serving status, and pings."""
    connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    connection.initiate_connection()
    writer.write(connection.data_to_send())
    while data := await reader.read(65536):
        for event in connection.receive_data(data):
            if isinstance(event, h2.events.StreamEnded):
                connection.send_headers(event.stream_id, [(":status", "200"), ("content-type", "application/grpc")])
                connection.send_data(event.stream_id, b"\x00\x00\x00\x00\x02\x08" + bytes([answer]))
                connection.send_headers(event.stream_id, [("grpc-status", "0")], end_stream=True)
        writer.write(connection.data_to_send())
    writer.close()


@pytest.mark.parametrize(("answer", "status"), [(1, PASSING), (2, CRITICAL)])
async def test_grpc_and_h2ping(answer: int, status: str) -> None:
    server = await asyncio.start_server(lambda reader, writer: h2_server(reader, writer, answer), "127.0.0.1", 0)
    target = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    verdict = await once(CheckDefinition(grpc=f"{target}/echo", interval=1))
    assert verdict.status == status, verdict
    verdict = await once(CheckDefinition(h2ping=target, h2ping_use_tls=False, interval=1))
    assert verdict.status == PASSING, verdict
    server.close()
    async with web_app(200) as address:
        assert (await once(CheckDefinition(grpc=address, interval=1, timeout=1.0))).status == CRITICAL


async def test_a_grpc_check_without_a_port_is_accepted_and_fails() -> None:
    for address in ("127.0.0.1", "app.example/echo"):
        definition = CheckDefinition(grpc=address, interval=1)
        assert not definition.problem(scripts_enabled=False)
        verdict = await once(definition)
        assert (verdict.status, "is not HOST:PORT" in verdict.output) == (CRITICAL, True)


@pytest.mark.parametrize("kind", ["tcp", "udp", "h2ping"])
async def test_a_check_with_a_malformed_address_fails_when_it_runs(kind: str) -> None:
    verdict = await once(CheckDefinition(**{kind: "localhost"}, interval=1))
    assert (verdict.status, "is not HOST:PORT" in verdict.output) == (CRITICAL, True)


def test_grpc_messages() -> None:
    assert pack_request("") == b"\x00\x00\x00\x00\x00"
    assert pack_request("ab") == b"\x00\x00\x00\x00\x04\x0a\x02ab"
    assert grpc_result("t", {"grpc-status": "5"}, b"").status == CRITICAL
    assert grpc_result("t", {"grpc-status": "7", "grpc-message": "caf%C3%A9"}, b"").output.endswith(
        "status 7 caf\u00e9"
    )


@given(
    st.lists(st.sampled_from([PASSING, WARNING, CRITICAL]), max_size=30), st.integers(0, 3), st.integers(0, 3),
)  # fmt: skip
def test_thresholds_count_consecutive_results_and_the_first_applies_immediately(
    results: list[str], successes: int, failures: int
) -> None:
    thresholds = Thresholds(CheckDefinition(success_before_passing=successes, failures_before_critical=failures))
    for position, result in enumerate(results):
        failed = [one == CRITICAL for one in results[: position + 1]]
        row = next(len(list(same)) for _, same in itertools.groupby(reversed(failed)))
        reached = row == position + 1 or row >= (failures if failed[-1] else successes)
        assert thresholds.record(result) == (result if reached else None)


def test_a_check_warns_before_it_is_critical() -> None:
    thresholds = Thresholds(CheckDefinition(failures_before_warning=2, failures_before_critical=3))
    results = [PASSING, CRITICAL, CRITICAL, CRITICAL, WARNING, CRITICAL]
    assert [thresholds.record(result) for result in results] == [PASSING, None, WARNING, CRITICAL, WARNING, None]


async def test_runs_never_overlap() -> None:
    running = most = runs = 0
    done = asyncio.Event()

    async def probe() -> CheckResult:
        nonlocal running, most, runs
        running += 1
        runs += 1
        most = max(most, running)
        await asyncio.sleep(0.03)
        running -= 1
        if runs >= 2:
            done.set()
        return CheckResult(PASSING, "")

    seen: list[str] = []
    definition = CheckDefinition(tcp="x:1", interval=0.001)
    task = asyncio.create_task(CheckRunner(definition, probe, lambda status, _: seen.append(status)).run())
    async with asyncio.timeout(10):
        await done.wait()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert most == 1
    assert seen[0] == PASSING


@pytest.mark.slow
async def test_ttl_expires_and_alias_follows(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "2s", "Status": "passing"}})
        body: dict[str, Any] = {"Name": "watcher", "Check": {"AliasService": "web"}}
        await node.put("/v1/agent/service/register", body)

        def status(check_id: str) -> str:
            return node.agent.local.checks[check_id].row.status

        assert status("service:watcher") == PASSING
        await eventually(lambda: status("service:web") == CRITICAL)
        assert status("service:watcher") == CRITICAL
        assert "TTL expired" in node.agent.local.checks["service:web"].row.output
        await node.put("/v1/agent/check/update/service:web", {"Status": "warning", "Output": "so so"})
        assert status("service:watcher") == WARNING
        await node.put("/v1/agent/service/deregister/web")
        assert status("service:watcher") == CRITICAL


async def test_scripts_only_where_they_are_enabled(tmp_path: Path) -> None:
    body = {"Name": "job", "Args": ["true"], "Interval": "1s"}
    async with serving(tmp_path / "off") as node:
        assert "disabled" in await node.put("/v1/agent/check/register", body, status=400)
    async with serving(tmp_path / "on", enable_script_checks=True) as node:
        await node.put("/v1/agent/check/register", body)
        await eventually(lambda: node.agent.local.checks["job"].row.status == PASSING)


async def test_an_empty_check_is_ignored(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"Name": "web", "Check": {}})
        assert await node.get("/v1/agent/checks") == {}


async def test_a_ttl_keeps_running_across_an_agent_restart(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for name, ttl in (("long", "1h"), ("short", "50ms")):
            await node.put("/v1/agent/check/register", {"Name": name, "TTL": ttl})
            await node.put(f"/v1/agent/check/pass/{name}?note=well")
        await eventually(lambda: node.agent.local.checks["short"].row.status == CRITICAL)
    # The catalog is empty now: what is known comes from the agent's own files.
    async with serving(tmp_path) as node:
        found = await node.get("/v1/agent/checks")
        assert (found["long"]["Status"], found["long"]["Output"]) == (PASSING, "well")
        assert found["short"]["Status"] == CRITICAL
        assert "TTL expired" in found["short"]["Output"]


async def test_a_ttl_that_expired_while_the_agent_was_down_leaves_no_timer_behind(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/check/register", {"Name": "beat", "TTL": "1h"})
        timer = node.agent.checks._timers["beat"]
        node.agent.ttl_states.put("beat", PASSING, "", -1.0)
        node.agent.checks.restore_ttl("beat")
        assert node.agent.local.checks["beat"].row.status == CRITICAL
        await node.put("/v1/agent/check/pass/beat")
        assert timer.cancelled()  # or it would fail the check one TTL after the start


async def test_an_alias_of_a_missing_service_on_another_node_is_critical(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        there = ServiceInstance(node="n2", id="web", service="web")
        await node.backend.apply(commands.CatalogRegister(node=Node(node="n2", address="192.0.2.2"), service=there))
        await node.put(
            "/v1/agent/check/register", {"Name": "alias", "AliasNode": "n2", "AliasService": "web", "Interval": "1s"}
        )
        row = node.agent.local.checks["alias"]
        await eventually(lambda: row.row.status == PASSING)
        await node.backend.apply(commands.DeregisterService(node="n2", service_id="web"))
        await eventually(lambda: row.row.status == CRITICAL)
        assert row.row.output == "Service web could not be found on node n2"


async def test_a_long_failing_check_deregisters_its_service_only_after_a_first_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manager, "REAP_AFTER_MIN_S", 0.05)
    monkeypatch.setattr(manager, "REAP_PERIOD_S", 0.01)
    check = {"TTL": "1h", "DeregisterCriticalServiceAfter": "10ms"}
    async with serving(tmp_path) as node:
        for name in ("starting", "failed"):
            await node.put("/v1/agent/service/register", {"Name": name, "Check": check})
        await asyncio.sleep(0.2)  # both are critical for longer than the time allowed
        await node.put("/v1/agent/check/fail/service:failed")
        await eventually(lambda: "failed" not in node.agent.local.services)
        assert "starting" in node.agent.local.services

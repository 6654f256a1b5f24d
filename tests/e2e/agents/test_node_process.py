"""A node process starts, serves requests, shuts down gracefully and rejects unsafe settings."""

import asyncio
import signal
import sys
from pathlib import Path
from unittest.mock import AsyncMock

import aiohttp
import pytest

from node.config.settings import ClusterConfig
from node.security.tls.contexts import TlsFiles
from raftstate.errors import RaftError
from raftstate.replica.replica import Replica
from tests.support.nodes.cluster_steps import config_of
from tests.support.nodes.in_process import until_ready, whole_node
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]


async def leader_of(port: int) -> str:
    async with aiohttp.ClientSession() as session:
        try:
            async with session.get(f"http://127.0.0.1:{port}/v1/status/leader") as response:
                return str(await response.json())
        except aiohttp.ClientError:
            return ""


async def test_a_server_and_a_client_start_and_stop(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    stops: list[str] = []
    nodes = [whole_node(config, node.name, on_stop=stops.append) for node in config.nodes.values()]
    for node in nodes:
        await node.start()
    try:
        await until_ready(*nodes)
        for node in nodes:
            assert await leader_of(node.node.http_port) == config.node("server-1").rpc_endpoint
    finally:
        for node in reversed(nodes):
            await node.stop()
    assert stops == []
    assert await leader_of(config.node("server-1").http_port) == ""


async def test_a_failed_start_leaves_nothing_open(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    server = config.node("server-1")
    taken = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", server.http_port)
    with pytest.raises(OSError, match="in use"):
        await whole_node(config, server.name).start()
    taken.close()
    again = whole_node(config, server.name)
    await again.start()
    await again.stop()


async def test_a_server_whose_raft_fails_to_start_releases_its_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = config_of(tmp_path)
    server = config.node("server-1")
    with monkeypatch.context() as patched:
        patched.setattr(Replica, "start", AsyncMock(side_effect=RaftError("what is on disk is damaged")))
        with pytest.raises(RaftError, match="damaged"):
            await whole_node(config, server.name).start()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", server.rpc_port)
    again = whole_node(config, server.name)
    await again.start()
    await again.stop()


async def spawn(config: ClusterConfig, node: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", "cli", "agent", "-config", str(config.path), "-node", node,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE, cwd=ROOT,
    )  # fmt: skip


async def test_a_process_reports_ready_exits_on_sigterm_and_locks_its_data_directory(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    process = await spawn(config, "server-1")
    assert process.stderr is not None
    lines: list[str] = []

    async def until(text: str) -> None:
        assert process.stderr is not None
        async with asyncio.timeout(60):
            while text not in (lines[-1] if lines else ""):
                line = (await process.stderr.readline()).decode()
                assert line, f"the process ended: {lines}"
                lines.append(line)

    try:
        await until("ready: node=server-1")
        assert int((config.node("server-1").data_dir / "agent.pid").read_text()) == process.pid
        second = await spawn(config, "server-1")
        _, complaint = await second.communicate()
        assert second.returncode == 1
        assert f"pid {process.pid}" in complaint.decode()
        process.send_signal(signal.SIGTERM)
        await until("stopped: node=server-1")
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert all(line.startswith("time=") and " level=" in line for line in lines)
    assert "PRIVATE" not in "".join(lines)


async def test_a_requested_leave_is_logged_as_a_warning(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    port = config.node("server-1").http_port
    process = await spawn(config, "server-1")
    try:
        await eventually(lambda: leader_of(port), equals=config.node("server-1").rpc_endpoint)
        async with aiohttp.ClientSession() as session, session.put(f"http://127.0.0.1:{port}/v1/agent/leave"):
            pass
        _, log = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    (line,) = (line for line in log.decode().splitlines() if "asked this node to leave" in line)
    assert (" level=warn" in line, process.returncode) == (True, 0)


async def test_an_unknown_node_and_a_missing_certificate_are_clear_errors(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    TlsFiles(config.tls_dir).key("client-1").unlink()
    for node, text in (
        ("nobody", "server-1, client-1"),
        ("client-1", "lictor tls cert create -node client-1"),
    ):
        process = await spawn(config, node)
        _, complaint = await process.communicate()
        assert process.returncode == 1
        assert text in complaint.decode()
        assert "Traceback" not in complaint.decode()

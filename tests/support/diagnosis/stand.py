"""Services for which a test asks `lictor why`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.main import main
from node.observability.diagnosis.findings import CAUSES
from node.observability.traffic import view
from node.processes.sidecar.run import Runner, SidecarPlan
from node.processes.sidecar.upstreams import parse_upstreams
from raftstate.model.rows.certificates import CARoot
from raftstate.state.commands import AddCARoot
from tests.support.api.http_api import Node, SigningBackend, TestCa, serving
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Mesh
from tests.support.sidecars.reserved_plan import with_reserved_ports

PATIENT = '[liveness]\nnode_ttl = "60s"\n'
"""All nodes share one loop here, which a busy machine may stop for seconds."""


class Stand:
    """A node with its API, real sidecars of its services, and rows of other hosts in its catalog."""

    def __init__(self, node: Node, mesh: Mesh, capsys: pytest.CaptureFixture[str], stack: AsyncExitStack) -> None:
        self.node, self.mesh, self._capsys, self._stack = node, mesh, capsys, stack

    async def why(self, *words: str) -> tuple[int, str, str]:
        """Type the command; return its exit code, its first line and the rest."""
        code = await asyncio.to_thread(main, ["why", *words, "-http-addr", self.node.url])
        printed = self._capsys.readouterr()
        lines = (printed.out + printed.err).splitlines()
        first = next(
            number for number, line in enumerate(lines) if not line.startswith(("Sidecar", "  ", "upstream"))
        )
        return code, lines[first], "\n".join(lines[first + 1 :])

    async def expect(self, cause: str, words: str, *typed: str) -> str:
        """Wait until the first line of ``lictor why`` names a cause in these words; return the other lines."""
        found: tuple[int, str, str] = (0, "", "")
        try:
            async with asyncio.timeout(PATIENCE_S):
                while (found := await self.why(*typed))[0] != CAUSES[cause] or words not in found[1]:  # noqa: ASYNC110 - any change
                    await asyncio.sleep(0.05)  # what the test has changed is on its way to the sidecars
        except TimeoutError:
            pytest.fail(f"expected {cause} ({CAUSES[cause]}), {words!r}; got {found}")
        return found[2]

    async def register(self, name: str, port: int = 0, **more: Any) -> None:
        await self.node.put("/v1/agent/service/register", {"Name": name, "ID": f"{name}-1", "Port": port, **more})

    @asynccontextmanager
    async def sidecar(self, name: str, port: int = 0, upstreams: str = "") -> AsyncIterator[Runner]:
        """Run ``lictor connect`` for an instance of this node."""
        plan = SidecarPlan(name, f"{name}-1", port, upstreams=parse_upstreams(upstreams), drain_s=0)
        runner = Runner(with_reserved_ports(plan), Api(self.node.url))
        running = asyncio.ensure_future(runner.run())
        try:
            async with asyncio.timeout(PATIENCE_S):
                await runner.ready.wait()
            yield runner
        finally:
            runner.stopping.set()
            await running

    async def elsewhere(
        self, name: str, port: int, *, node: str, serf: str = "passing", clock: str = "", failing: str = ""
    ) -> None:
        """Put an instance with its sidecar on another host into the catalog; ``failing``: what the app's check says,
        and the sidecar's alias of it."""
        checks = [{"Node": node, "CheckID": "serfHealth", "Name": "Serf", "Status": serf, "Output": "no heartbeat"}]
        if clock:
            checks.append(
                {"Node": node, "CheckID": "_node_warning:clock", "Name": "c", "Status": "warning", "Output": clock}
            )
        if failing:
            said = {"Node": node, "Status": "critical", "Output": failing}
            checks.append({**said, "CheckID": "http", "Name": "http", "Type": "http", "ServiceID": f"{name}-1"})
            checks.append({**said, "CheckID": f"{name}-p:2", "Type": "alias", "ServiceID": f"{name}-p"})
        proxy = {"DestinationServiceName": name, "DestinationServiceID": f"{name}-1"}
        for service in (
            {"Service": name, "ID": f"{name}-1", "Port": 9},
            {"Service": f"{name}-proxy", "ID": f"{name}-p", "Port": port, "Kind": "connect-proxy", "Proxy": proxy},
        ):
            own = [check for check in checks if check.get("ServiceID", service["ID"]) == service["ID"]]
            row = {"Node": node, "Address": "127.0.0.1", "Service": service, "Checks": own}
            await self.node.put("/v1/catalog/register", row)

    async def allow(self, destination: str, **intention: Any) -> None:
        await self.node.put(
            f"/v1/connect/intentions/exact?source=web&destination={destination}", intention or {"Action": "allow"}
        )


@pytest.fixture
async def stand(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Stand]:
    monkeypatch.setattr(view, "FAILURE_DELAY_S", 0.0)  # nobody gathers reports here
    async with Mesh() as mesh, AsyncExitStack() as stack:
        backend = SigningBackend(TestCa())
        await backend.apply(AddCARoot(CARoot(id="other", name="other", root_cert=mesh.ca.root_pem), sealed_key=b"x"))
        await backend.use_root()
        node = await stack.enter_async_context(serving(tmp_path, backend=backend))
        stack.push_async_callback(backend.close)
        yield Stand(node, mesh, capsys, stack)

"""A sidecar whose stream decides its health check."""

from typing import Any

from raftstate.model.proxy.sidecar_headers import ACKS_HEADER, SUPPORTED_HEADER
from tests.support.api.http_api import Node
from tests.support.api.sidecar_stream import SERVER_SIDECAR

SIDECAR = "echo-server-1-sidecar-proxy"
CHECK = f"service:{SIDECAR}"
ACKNOWLEDGES = {ACKS_HEADER: "1", SUPPORTED_HEADER: "1"}


async def opened(node: Node, sidecar_id: str = SIDECAR, *, answers: bool = True, pid: str = "7") -> Any:
    headers = {"X-Lictor-Pid": pid} | (ACKNOWLEDGES if answers else {})
    return await node.stream(f"/v1/agent/connect/proxy/{sidecar_id}/stream", SERVER_SIDECAR, **headers)


def status(node: Node) -> tuple[str, str]:
    row = node.agent.local.checks[CHECK].row
    return row.status, row.output

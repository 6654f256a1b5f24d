"""Serves the kubelet's probes. The port has no authentication, so it runs only what the pod has declared."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, closing, suppress
from functools import partial

from node.agent.checks.connections import CheckTls
from node.agent.checks.http1 import request
from node.agent.checks.probes import probe_for
from node.agent.checks.runner import run_probe
from node.config.definitions.services_and_checks import CheckDefinition
from node.processes.kubernetes.pod_settings import PROBE_PORT, AppProbe, pod_variable
from node.tasks import stream_handler
from raftstate.model.rows.catalog import PASSING
from raftstate.model.values.address import host_port

Check = Callable[[], Awaitable[str]]
"""Returns why a probe fails, or an empty string."""
HEAD_TIMEOUT_S = 10.0


class _OtherHost(Exception):
    """The application redirects to another host."""


async def probe_app(probe: AppProbe, pod_ip: str, app_address: str) -> str:
    """Run a probe by the kubelet's rules, at the address where the sidecar delivers calls. Return why it fails."""
    if probe.kind in ("tcp", "grpc"):
        address = host_port(app_address, probe.port)
        tcp, grpc = (address, "") if probe.kind == "tcp" else ("", f"{address}/{probe.target}".removesuffix("/"))
        definition = CheckDefinition(tcp=tcp, grpc=grpc, timeout=probe.timeout_s)
        check = probe_for(definition)
        assert check is not None, "TCP and gRPC checks have a probe"
        result = await run_probe(check, definition)
        return "" if result.status == PASSING else result.output

    async def resolve(host: str) -> list[str]:
        if host != pod_ip:
            raise _OtherHost
        return [app_address]

    headers: dict[str, list[str]] = {}
    for name, value in probe.headers:
        headers.setdefault(name.title(), []).append(value)
    url = f"{probe.kind}://{host_port(pod_ip, probe.port)}/{probe.target.removeprefix('/')}"
    context = partial(CheckTls.context, definition=CheckDefinition(tls_skip_verify=True))
    try:
        async with asyncio.timeout(probe.timeout_s):
            defaults = {"User-Agent": ["kube-probe/lictor"], "Accept": ["*/*"]}
            response = await request(
                "GET", url, defaults | headers, b"", context=context, body_max=1, resolve=resolve
            )
    except _OtherHost:
        return ""
    except (OSError, ValueError) as error:
        return f"the application on port {probe.port} does not respond: {str(error) or 'timeout'}"
    return "" if 200 <= response.status < 400 else f"the application responded with status {response.status}"


async def _respond(checks: Mapping[str, Check], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        async with asyncio.timeout(HEAD_TIMEOUT_S):
            head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        check = checks.get(head.removeprefix("GET ").partition(" ")[0])
        body = (await check() if check is not None else "there is no such probe").encode()
        if check is None:
            status = b"404 Not Found"
        elif body:
            status = b"503 Service Unavailable"
        else:
            status = b"200 OK"
        writer.write(b"HTTP/1.1 %s\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s" % (status, len(body), body))
        await writer.drain()


@asynccontextmanager
async def probe_server(checks: Mapping[str, Check]) -> AsyncIterator[None]:
    """Serve checks by their paths, at the pod's address."""
    accept = stream_handler(partial(_respond, checks))
    with closing(await asyncio.start_server(accept, pod_variable("POD_IP"), PROBE_PORT)):
        yield

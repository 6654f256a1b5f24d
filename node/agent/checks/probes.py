"""Probes for HTTP, TCP, UDP and script checks. An exception that a probe raises counts as a critical result.

Source: Consul's "Health Checks": HTTP 2xx passes, 429 warns, anything else is critical; a script's exit
status 0 passes, 1 warns, any other is critical.
"""

import asyncio
import contextlib
from http import HTTPMethod

from node.agent.checks.connections import SOCKET_FACTORY, SYSTEM_TLS, CheckTls, open_connection
from node.agent.checks.docker import has_failed_to_run
from node.agent.checks.http1 import request
from node.agent.checks.resolving import Resolve, all_addresses, connect_first
from node.agent.checks.runner import OUTPUT_BYTES_MAX, SCRIPT_TIMEOUT_S, USER_AGENT, CheckResult, Probe
from node.agent.checks.tail import Tail
from node.config.definitions.check_targets import parse_target
from node.config.definitions.services_and_checks import CheckDefinition
from node.host.datagrams import connect_udp
from node.host.process_group import run_in_group
from proxy.net.reachable import probe_port
from raftstate.model.rows.catalog import CRITICAL, PASSING, WARNING
from raftstate.model.values.durations import format_duration
lazy from node.agent.checks.http2 import http2_probe

_WARNING_STATUS = 429


def http_probe(definition: CheckDefinition, resolve: Resolve, tls: CheckTls) -> Probe:
    """Send an HTTP request: 2xx passes, 429 warns."""
    headers: dict[str, list[str]] = dict(definition.header)
    header_names = {name.lower() for name, values in headers.items() if any(values)}
    for name, value in (("User-Agent", USER_AGENT), ("Accept", "text/plain, text/*, */*")):
        if name.lower() not in header_names:
            headers[name] = [value]
    method = definition.method or "GET"
    method = method.upper() if method.upper() in HTTPMethod.__members__ else method

    async def probe() -> CheckResult:
        response = await request(
            method,
            definition.http,
            headers,
            definition.body.encode(),
            context=lambda offered: offered.context(definition),
            tls=tls,
            server_name=definition.tls_server_name,
            redirects=not definition.disable_redirects,
            body_max=min(definition.output_max_size, OUTPUT_BYTES_MAX),
            resolve=resolve,
        )
        text = f"HTTP {method} {definition.target()}: {response.status} {response.reason} Output: "
        status = _status_of_response(response.status)
        return CheckResult(status, text + response.body.decode(errors="replace"))

    return probe


def tcp_probe(definition: CheckDefinition, resolve: Resolve, tls: CheckTls) -> Probe:
    """Test whether the port accepts connections. With TLS, also complete a handshake."""

    async def handshake(offered: CheckTls) -> None:
        host, port = parse_target(definition.tcp)
        async with open_connection(resolve, host, port, offered.context(definition), definition.tls_server_name):
            pass

    async def probe() -> CheckResult:
        if definition.tcp_use_tls:
            await tls.attempt(handshake)
        else:
            host, port = parse_target(definition.tcp)
            await connect_first(resolve, host, lambda item: probe_port(item, port, SOCKET_FACTORY.get()))
        return CheckResult(PASSING, f"TCP connect {definition.tcp}: Success")

    return probe


UDP_WAIT_S = 1.0
"""A closed port triggers an ICMP error.

As in Consul, a port that stays silent for this long counts as open. The wait is at most half the check's timeout, so
that the check does not time out on a busy host.
"""


def udp_probe(definition: CheckDefinition, resolve: Resolve = all_addresses) -> Probe:
    """Send a datagram; only an ICMP error fails the check."""

    async def probe() -> CheckResult:
        host, port = parse_target(definition.udp)
        loop = asyncio.get_running_loop()
        with await connect_udp((await resolve(host))[0], port, SOCKET_FACTORY.get()) as sock:
            await loop.sock_sendall(sock, b"lictor health check")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(UDP_WAIT_S, (definition.timeout or 2 * UDP_WAIT_S) / 2)):
                    await loop.sock_recv(sock, 1)
        return CheckResult(PASSING, f"UDP connect {definition.udp}: Success")

    return probe


def script_probe(definition: CheckDefinition) -> Probe:
    """Run a program, and kill its process group on timeout. After a normal exit, its children keep running."""
    timeout_s = definition.timeout or SCRIPT_TIMEOUT_S

    async def probe() -> CheckResult:
        output = Tail(min(definition.output_max_size, OUTPUT_BYTES_MAX))
        try:
            code = await run_in_group(definition.args, timeout_s, on_output=output.add, with_stderr=True)
            if code == 1 and await has_failed_to_run(definition.args, output.text(), timeout_s):
                return CheckResult(CRITICAL, output.text())
        except TimeoutError:
            text = f"Timed out ({format_duration(timeout_s)}) running check"
            return CheckResult(CRITICAL, f"{text}\n\n{output.text()}" if output.total else text)
        return CheckResult(_status_of_exit(code), output.text())

    return probe


def probe_for(
    definition: CheckDefinition, resolve: Resolve = all_addresses, tls: CheckTls = SYSTEM_TLS
) -> Probe | None:
    """Return the probe of a periodic check, or None for other types (TTL, alias, sidecar).

    ``resolve`` resolves the target's host. Raises ValueError if the target is malformed.
    """
    match definition.type():
        case "http":
            return http_probe(definition, resolve, tls)
        case "tcp":
            return tcp_probe(definition, resolve, tls)
        case "udp":
            return udp_probe(definition, resolve)
        case "script":
            return script_probe(definition)
        case "grpc" | "h2ping":
            return http2_probe(definition, resolve, tls)
    return None


def _status_of_response(http_status: int) -> str:
    if 200 <= http_status < 300:
        return PASSING
    return WARNING if http_status == _WARNING_STATUS else CRITICAL


def _status_of_exit(code: int) -> str:
    if code == 0:
        return PASSING
    return WARNING if code == 1 else CRITICAL

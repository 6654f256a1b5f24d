"""Probes whether an instance's sidecar would accept a call from this proxy. No data reaches the app.

A probe uses the same path and certificate as a call, but its own connection (`proxy.mux.probes`).
"""

import asyncio
import os
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from proxy.clusters.gateway_dialer import ATTEMPTS_MAX, Via, explain_alert, no_gateway, server_name_of, via_of
from proxy.errors import BadCertificate, BadConfiguration, MuxError
from proxy.identity.contexts import build_material, explain_handshake_failure, handshake_result
from proxy.identity.peer import Revoked, check_expected
from proxy.mux import ALPN, frames
from proxy.mux.probes import probe_name
from proxy.net.adoption import adopt_streams
from proxy.net.descriptors import RESOURCE_ERRORS
from proxy.net.happy_eyeballs import ATTEMPT_DELAY_S, dial, interleave, race
from proxy.net.tcp import numeric_address
from raftstate.lookups import resolve
from raftstate.model.proxy.sidecar import (
    CONNECTION_CAUSES,
    NOT_RELAYED,
    PROBE_TARGETS_MAX,
    PROBED_GATEWAY,
    RELAY_TIMEOUT,
    Endpoint,
    ProbeResult,
)
from raftstate.model.rows.certificates import Leaf
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.rows.mesh_gateway import GatewayPath, HostPort
from raftstate.model.rows.ports import ONLY_DEFAULT_PORT, port_reference
from raftstate.model.values.address import host_port

TIMEOUT_S: Final = 4.0
READ_BYTES: Final = 64 * 1024
_NONE_REVOKED: Final = Revoked()


async def probe_instances(
    leaf: Leaf,
    roots: Sequence[str],
    callees: Sequence[Endpoint],
    revoked: Revoked = _NONE_REVOKED,
    linked: Sequence[LinkedTrust] = (),
    paths: Mapping[str, GatewayPath] = {},
) -> tuple[ProbeResult, ...]:
    """Probe each instance. ``roots`` is the trust bundle in PEM format, and ``paths`` are the mesh gateways."""
    targets = callees[:PROBE_TARGETS_MAX]
    return tuple(
        await asyncio.gather(
            *(
                probe_instance(leaf, roots, item, time.time(), revoked, linked, via_of(item, paths))
                for item in targets
            )
        )
    )


async def probe_instance(
    leaf: Leaf,
    roots: Sequence[str],
    callee: Endpoint,
    now_s: float,
    revoked: Revoked = _NONE_REVOKED,
    linked: Sequence[LinkedTrust] = (),
    via: Via | None = None,
) -> ProbeResult:
    """Probe one instance. Through mesh gateways, the best result of a few counts, as it would for a call."""
    probe = partial(_probe, leaf, roots, callee, now_s, revoked, linked, via)
    if via is None:
        return await _result_of(probe, (callee.address, callee.port))
    gateways = via.path.addresses[:ATTEMPTS_MAX]
    if not gateways:
        return ProbeResult("no-gateway", no_gateway(via), host_port(callee.address, callee.port), via.path.problem)
    results = await asyncio.gather(*(_result_of(probe, gateway, is_gateway=True) for gateway in gateways))
    best = min(results, key=lambda result: (result.cause in CONNECTION_CAUSES, bool(result.cause)))
    return replace(best, address=PROBED_GATEWAY + best.address, path_problem=via.path.problem)


async def _result_of(
    probe: Callable[[HostPort, Callable[[], None]], Awaitable[ProbeResult]],
    at: HostPort,
    *,
    is_gateway: bool = False,
) -> ProbeResult:
    address, is_connected = host_port(*at), False

    def connected() -> None:
        nonlocal is_connected
        is_connected = True

    try:
        async with asyncio.timeout(TIMEOUT_S):
            return replace(await probe(at, connected), address=address)
    except TimeoutError:
        cause, text = "timeout", f"no response in {TIMEOUT_S:g} s"
        if is_gateway and is_connected:
            cause, text = RELAY_TIMEOUT, f"it accepted the connection, but relayed {text}"
    except (ssl.SSLError, BadCertificate) as error:
        alert = explain_alert(error) if is_gateway else ""
        cause, text = (NOT_RELAYED, f"it {alert}") if alert else explain_handshake_failure(error)
    except BadConfiguration as error:
        cause, text = "certificate", str(error)
    except MuxError as error:
        cause, text = "lost", str(error)
    except OSError as error:
        # asyncio's message for a refused connection repeats the address.
        number = error.errno or 0
        cause = "no-descriptors" if number in RESOURCE_ERRORS else "refused"
        text = os.strerror(number) if number > 0 else str(error) or type(error).__name__
    return ProbeResult(cause, text, address)


async def _probe(
    leaf: Leaf,
    roots: Sequence[str],
    callee: Endpoint,
    now_s: float,
    revoked: Revoked,
    linked: Sequence[LinkedTrust],
    via: Via | None,
    at: HostPort,
    on_connected: Callable[[], None],
) -> ProbeResult:
    """Make the probe call, and return its result without the address."""
    material = await asyncio.to_thread(build_material, leaf, roots, linked)
    if now_s < material.not_before_s:
        return ProbeResult(
            "certificate", "the caller's own certificate is not valid yet, according to its host's clock"
        )
    if now_s > material.not_after_s:
        return ProbeResult("certificate", "the caller's own certificate has expired, according to its host's clock")
    name = server_name_of(material.identity, callee.cluster, via)
    context = material.client_for(mux=True, http2=True)
    addresses = [numeric] if (numeric := numeric_address(*at)) is not None else await resolve(*at)
    sock = await race(map(dial, interleave(addresses)), ATTEMPT_DELAY_S, socket.socket.close)
    on_connected()
    reader, writer = await adopt_streams(sock, ssl=context, server_hostname=name or callee.service)
    try:
        handshake = material.identify(handshake_result(writer.get_extra_info("ssl_object")))
        material.check_trusted(handshake, now_s)
        check_expected(handshake.identity, callee.gateway or callee.service, callee.service_id, callee.cluster)
        if reason := revoked.reason(handshake.identity) or revoked.reason(material.identity):
            return ProbeResult("revoked", reason)
        if handshake.alpn != ALPN and callee.port_name:
            return ProbeResult("wrong-service", f"it {ONLY_DEFAULT_PORT}")
        if handshake.alpn != ALPN:
            return ProbeResult("", "it is not a Lictor sidecar, so only a real call shows whether it accepts one")
        reference = port_reference(callee.service, callee.port_name or "")
        writer.write(frames.frame(frames.OPEN, 1, probe_name(reference).encode()))
        code, reason = await _read_result(reader)
    finally:
        writer.transport.abort()
    text, peer_cause = frames.split_cause(reason)
    if code == frames.WRONG_SERVICE and text == f"this is {callee.service}, not {reference}":
        return ProbeResult("wrong-service", f"it {ONLY_DEFAULT_PORT}")
    if code == frames.NORMAL and text:
        return ProbeResult("unusable-answer", text)
    if code == frames.NORMAL:
        return ProbeResult()
    return ProbeResult(frames.CODE_NAMES.get(code, "lost"), text, peer_cause=peer_cause or UNSET)


async def _read_result(reader: asyncio.StreamReader) -> tuple[int, str]:
    """Return the code and message of the probe's result. Raises OSError, MuxError.

    A sidecar always rejects a probe's stream; the code NORMAL means that a real call would be accepted.
    """
    parser = frames.FrameParser()
    while data := await reader.read(READ_BYTES):
        for kind, _, payload in parser.feed(data):
            if kind in (frames.REFUSE, frames.RESET, frames.GOAWAY):
                return frames.decode_code_and_reason(payload)
    raise ConnectionResetError("it closed the connection right after the handshake")

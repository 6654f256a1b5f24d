"""A gateway of several processes: they share its ports, and clients resume their TLS sessions at any of them."""

import asyncio
import socket
import ssl

import pytest

from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Mirror, certificate_for, gateway, https, to_all
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh


def call(port: int, context: ssl.SSLContext, session: ssl.SSLSession | None) -> tuple[bytes, bool, ssl.SSLSession]:
    """Ask once; return the status, whether the session was resumed, and the one for the next call."""
    with socket.create_connection(("127.0.0.1", port), 20) as plain:
        with context.wrap_socket(plain, server_hostname="shop.example", session=session) as tls:
            tls.sendall(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
            status = tls.recv(65536).split()[1]
            assert tls.session is not None
            return status, bool(tls.session_reused), tls.session


@pytest.mark.slow
async def test_sessions_are_resumed_at_any_worker() -> None:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with serving_http(Mirror) as port:
        async with Mesh() as mesh:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            async with gateway(mesh, secure=True, workers=2) as edge:
                await edge.serve(
                    {("http-route", "site"): to_all("site")}, {"site": site}, https(certificate_for("shop.example"))
                )
                group = edge.member.group
                assert group is not None
                await eventually(lambda: group.ready)
                session: ssl.SSLSession | None = None
                for number in range(24):
                    status, resumed, session = await asyncio.to_thread(call, edge.port, context, session)
                    assert (status, resumed) == (b"200", number > 0)
                await group.reports.metrics()
                reports = [worker.report.metrics.counters for worker in group.pool.workers.values()]
                served = [sum(n for name, _, n in one if name == "lictor_public_handshakes_total") for one in reports]
                assert sum(served) == 24
                assert all(served)

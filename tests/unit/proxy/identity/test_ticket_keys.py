"""TLS session resumption across workers, and after a certificate is replaced."""

import ssl
import sys

import pytest

from proxy.identity.ingress_tls import IngressCertificates
from proxy.identity.ticket_keys import ROTATION_S, TicketSecret, new_keys
from raftstate.model.proxy.sidecar import ListenerTls
from tests.support.gateways.ingress import certificate_for

pytestmark = pytest.mark.skipif("_ssl" in sys.builtin_module_names, reason="this Python hides its OpenSSL")


def resumed(
    client: ssl.SSLContext, server: IngressCertificates, session: ssl.SSLSession | None
) -> tuple[bool, ssl.SSLSession | None]:
    """Shake hands in memory; return whether the session was resumed, and the one that the client has now."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    assert server.context is not None
    callee = server.context.wrap_bio(to_server, to_client, server_side=True)
    caller = client.wrap_bio(to_client, to_server, server_hostname="shop.example", session=session)
    for side in (caller, callee, caller, callee):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    callee.write(b"x")
    assert caller.read(1) == b"x"  # tickets come before it
    return bool(caller.session_reused), caller.session


@pytest.mark.parametrize("version", ["TLSv1_2", "TLSv1_3"])
def test_a_session_is_resumed_where_the_keys_are_the_same(version: str) -> None:
    shown, later = (ListenerTls((certificate_for("shop.example"),), max_version=version) for _ in range(2))
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    keys = new_keys()
    workers = [IngressCertificates(tls, ("http/1.1",), keys) for tls in (shown, shown, later)]
    again, session = resumed(client, workers[0], None)
    assert not again
    for worker in workers[1:]:
        again, session = resumed(client, worker, session)
        assert again
    assert not resumed(client, IngressCertificates(shown, ("http/1.1",), new_keys()), session)[0]


def test_keys_rotate_identically_in_all_workers_and_invalidate_earlier_sessions() -> None:
    first, second = TicketSecret(b"secret", 0), TicketSecret(b"secret", 0)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    server = IngressCertificates(ListenerTls((certificate_for("shop.example"),)), (), first.keys_for("web"))
    session = resumed(client, server, None)[1]
    for now, resumes in ((ROTATION_S - 1, True), (ROTATION_S, False), (3 * ROTATION_S, False)):
        first.advance(now)
        server.use_ticket_keys(first.keys_for("web"))
        again, session = resumed(client, server, session)
        assert again == resumes
    second.advance(3 * ROTATION_S)
    assert first.keys_for("web") == second.keys_for("web") != second.keys_for("other")

"""``enable_agent_tls_for_checks``: which certificates checks present and trust."""

import socket
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from node.agent.checks.connections import SYSTEM_TLS, CheckTls
from node.agent.checks.probes import probe_for
from node.agent.checks.runner import CheckResult, run_probe
from node.config.definitions.services_and_checks import CheckDefinition
from node.security.tls.check_certificates import read_check_cas, read_check_key_pair
from raftstate.model.rows.catalog import CRITICAL, PASSING
from tests.support.consul.outputs.check_targets import Message, http1, tcp_target
from tests.support.trust.certs import TestCA
from tests.support.trust.host_certificates import HostCa

OK = "HTTP/1.1 200 OK\r\n\r\n"


@pytest.fixture
def ca(tmp_path: Path) -> HostCa:
    return HostCa(tmp_path, "company")


def agent_tls(ca: HostCa) -> CheckTls:
    file = str(ca.issue("agent"))
    return CheckTls(read_check_cas(str(ca.file), b""), read_check_key_pair(file, file, None))


def server_tls(ca: HostCa, clients: ssl.VerifyMode) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ca.issue("web"))
    context.load_verify_locations(ca.file)
    context.verify_mode = clients
    return context


async def check(port: int, tls: CheckTls) -> CheckResult:
    definition = CheckDefinition(http=f"https://127.0.0.1:{port}/", tls_skip_verify=True)
    probe = probe_for(definition, tls=tls)
    assert probe is not None
    return await run_probe(probe, definition)


async def test_the_certificate_does_not_reach_checks_without_it(ca: HostCa) -> None:
    with tcp_target(http1(OK), server_tls(ca, ssl.CERT_REQUIRED)) as target:
        assert (await check(target.port, agent_tls(ca))).status == PASSING
        result = await check(target.port, SYSTEM_TLS)
    assert result.status == CRITICAL
    assert "the server requires a client certificate" in result.output


async def test_a_redirect_back_to_the_first_host_gets_no_certificate(ca: HostCa) -> None:
    away, back = (
        f"HTTP/1.1 302 Found\r\nLocation: https://{to}\r\n\r\n" for to in ("localhost:PORT/1", "127.0.0.1:PORT/2")
    )
    with tcp_target(http1(away, back, OK), server_tls(ca, ssl.CERT_OPTIONAL)) as target:
        assert (await check(target.port, agent_tls(ca))).status == PASSING
    assert [request["certificate"] for request in target.received] == ["agent", "", ""]


@pytest.mark.parametrize(
    ("status", "anonymous", "expected"),
    [*((status, 200, PASSING) for status in (400, 401, 403, 404, 495)), (400, 429, "warning"), (400, 503, CRITICAL)],
)
async def test_after_a_status_that_rejects_an_optional_certificate_the_anonymous_response_counts(
    ca: HostCa, status: int, anonymous: int, expected: str
) -> None:
    def rejecting(connection: socket.socket, record: Callable[[Message], None]) -> None:
        assert isinstance(connection, ssl.SSLSocket)
        http1(f"HTTP/1.1 {status if connection.getpeercert() else anonymous} Reason\r\n\r\n")(connection, record)

    with tcp_target(rejecting, server_tls(ca, ssl.CERT_OPTIONAL)) as target:
        result = await check(target.port, agent_tls(ca))
    assert result.status == expected
    assert f"{anonymous} Reason" in result.output


async def test_the_output_names_old_ciphers(ca: HostCa) -> None:
    context = server_tls(ca, ssl.CERT_NONE)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("ECDHE-ECDSA-NULL-SHA:@SECLEVEL=0")  # no build of Python offers it
    with tcp_target(http1(OK), context) as target:
        assert "old ciphers" in (await check(target.port, SYSTEM_TLS)).output


def test_certificates_that_lictor_issued_are_not_used(
    ca: HostCa, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    leaf = TestCA().leaf("web")
    service = tmp_path / "service.pem"
    service.write_text(leaf.cert_pem + leaf.private_key_pem)
    previous = agent_tls(ca).key_pair
    for file in (service, HostCa(tmp_path, "Lictor node CA").issue("node"), ca.issue("node", "client.dc1.lictor")):
        assert read_check_key_pair(str(file), str(file), previous) is None
        assert f"checks do not present {file}" in caplog.text


def test_unusable_files_leave_the_previous_ones_in_use(ca: HostCa, caplog: pytest.LogCaptureFixture) -> None:
    previous = agent_tls(ca)
    assert read_check_cas("/missing/ca.pem", previous.cas) == previous.cas
    assert read_check_key_pair("/missing/cert.pem", "/missing/key.pem", previous.key_pair) is previous.key_pair
    assert "/missing/cert.pem cannot be read" in caplog.text

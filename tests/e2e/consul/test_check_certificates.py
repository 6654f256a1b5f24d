"""``enable_agent_tls_for_checks`` in a running agent."""

import ssl
from pathlib import Path

import pytest

from tests.support.consul.outputs.agent import agent
from tests.support.consul.outputs.check_targets import Target, http1, tcp_target
from tests.support.nodes.dev_agent import LICTOR
from tests.support.promises import wait_until
from tests.support.trust.host_certificates import HostCa


def presented(target: Target, path: str) -> list[str]:
    return [request["certificate"] for request in target.received if path in request["line"]]


@pytest.mark.slow
def test_a_reload_changes_the_certificate_and_external_checks_present_none(tmp_path: Path) -> None:
    ca = HostCa(tmp_path, "company")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(ca.issue("web"))
    context.load_verify_locations(ca.file)
    context.verify_mode = ssl.CERT_OPTIONAL
    file = ca.issue("first")
    config = {"encrypt": "A" * 43 + "=", "ca_file": str(ca.file), "cert_file": str(file), "key_file": str(file)}
    enabled = config | {"enable_agent_tls_for_checks": True}
    with tcp_target(http1("HTTP/1.1 200 OK\r\n\r\n"), context) as target, agent(LICTOR, tmp_path, enabled) as server:
        url = f"https://127.0.0.1:{target.port}"
        server.call("PUT", "agent/check/register", {"Name": "own", "HTTP": f"{url}/own", "Interval": "1s"})
        definition = {"HTTP": f"{url}/external", "Interval": "1s", "TLSSkipVerify": True}
        node = {"Node": "db", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}}
        server.call("PUT", "catalog/register", node | {"Check": {"Name": "external", "Definition": definition}})
        wait_until(lambda: presented(target, "/own"), equals=["first"])
        wait_until(lambda: presented(target, "/external"), equals=[""])

        ca.issue("second").replace(file)
        server.reload(enabled)
        wait_until(lambda: presented(target, "/own"), equals=["first", "second"])

        server.reload(config)
        wait_until(lambda: "certificate verification failed" in server.call("GET", "agent/checks")["own"]["Output"])
        assert presented(target, "/external") == [""]

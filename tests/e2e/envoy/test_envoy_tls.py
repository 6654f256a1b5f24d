"""Envoy gets its configuration from an agent that requires TLS 1.3, or a client certificate."""

import json
import socket
import ssl
import subprocess
from pathlib import Path

import pytest

from cli.api.client import Api
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.certs import TestCA
from tests.support.trust.shared_secret import accepts_writes, agent, holds

pytestmark = pytest.mark.slow


def test_envoy_reaches_an_agent_that_requires_tls_1_3(tmp_path: Path) -> None:
    """Unless its bootstrap allows more, Envoy offers only TLS 1.2 as a client."""
    need_envoy()
    http, grpc, grpc_tls, rpc, join, public = free_ports(6)
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    ca = TestCA()
    leaf = ca.leaf("agent")
    certificate.write_text(leaf.cert_pem)
    key.write_text(leaf.private_key_pem)
    (tmp_path / "ca.pem").write_text(ca.root_pem)
    config = {
        "ports": {"http": http, "grpc": grpc, "grpc_tls": grpc_tls, "server": rpc, "serf_lan": join},
        "tls": {
            "defaults": {"tls_min_version": "TLSv1_3"},
            "grpc": {"cert_file": str(certificate), "key_file": str(key)},
        },
    }
    (tmp_path / "agent.json").write_text(json.dumps(config))
    api = Api(f"127.0.0.1:{http}", wait_s=PATIENCE_S)
    with agent(tmp_path / "agent", "-dev", f"-config-file={tmp_path / 'agent.json'}"):
        holds(lambda: accepts_writes(api))
        service = {"Name": "web", "Port": 8, "Connect": {"SidecarService": {"Port": public}}}
        api.put("/v1/agent/service/register", service)
        flags = (f"-http-addr={api.address}", f"-grpc-ca-file={tmp_path / 'ca.pem'}", "-sidecar-for=web")
        log = tmp_path / "envoy.log"
        with running(*LICTOR, "connect", "envoy", *flags, log=log):
            wait_until(lambda: "is ready" in log.read_text(), explain=log.read_text)


def test_verify_incoming_admits_only_an_envoy_with_a_certificate(tmp_path: Path) -> None:
    need_envoy()
    http, grpc_tls, rpc, join, public = free_ports(5)
    ca = TestCA()
    leaf = ca.leaf("agent")
    files = {name: tmp_path / f"{name}.pem" for name in ("ca_file", "cert_file", "key_file")}
    for file, text in zip(files.values(), (ca.root_pem, leaf.cert_pem, leaf.private_key_pem), strict=True):
        file.write_text(text)
    config = {
        "ports": {"http": http, "grpc": -1, "grpc_tls": grpc_tls, "server": rpc, "serf_lan": join},
        "tls": {"grpc": {name: str(file) for name, file in files.items()} | {"verify_incoming": True}},
    }
    (tmp_path / "agent.json").write_text(json.dumps(config))
    api = Api(f"127.0.0.1:{http}", wait_s=PATIENCE_S)
    with agent(tmp_path / "agent", "-dev", f"-config-file={tmp_path / 'agent.json'}"):
        holds(lambda: accepts_writes(api))
        service = {"Name": "web", "Port": 8, "Connect": {"SidecarService": {"Port": public}}}
        api.put("/v1/agent/service/register", service)
        client = ssl.create_default_context(cadata=ca.root_pem)
        client.check_hostname = False
        with (
            client.wrap_socket(socket.create_connection(("127.0.0.1", grpc_tls), PATIENCE_S)) as connection,
            pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"),
        ):
            connection.recv(1)
        flags = (f"-http-addr={api.address}", f"-grpc-ca-file={files['ca_file']}", "-sidecar-for=web")
        command = (*LICTOR, "connect", "envoy", *flags)
        refused = subprocess.run([*command, "-bootstrap"], capture_output=True, text=True, check=False)
        assert (refused.returncode, "set -client-cert" in refused.stderr) == (1, True), refused.stderr
        log = tmp_path / "envoy.log"
        with running(*command, f"-client-cert={files['cert_file']}", f"-client-key={files['key_file']}", log=log):
            wait_until(lambda: "is ready" in log.read_text(), explain=log.read_text)

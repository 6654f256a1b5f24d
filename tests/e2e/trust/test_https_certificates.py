"""HTTPS certificates from the node CA: any server signs them, and nodes renew their own."""

import datetime
import json
import socket
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from msgspec.structs import replace

from cli.api.client import Api
from node.api.client.tls_settings import TlsSettings
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import SignAgentHttps, SignHttps
from node.errors import BadRequest, Refused
from node.processes.startup import https_renewal
from node.security.tls.certificates import (
    certificate_pem,
    create_csr,
    create_node_ca,
    generate_successor,
    issue_https_cert,
)
from node.security.tls.expiry import parse
from raftstate.clock import utc_now
from raftstate.model.rows.catalog import VERSION_META, Node
from raftstate.state.commands import RegisterNode
from tests.support.nodes.cluster import cluster
from tests.support.nodes.federation import federation
from tests.support.nodes.set_up_hosts import set_up_hosts
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.trust.served import served_certificate

pytestmark = pytest.mark.slow


async def test_nodes_get_and_renew_their_certificates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(https_renewal, "CHECK_INTERVAL_S", 0.25)
    async with federation(tmp_path, datacenters=0) as fed:
        datacenter = fed.add("dc1", clients=1, acl=True)
        nodes, ca = datacenter.config.nodes, datacenter.config.tls_dir / "ca.pem"
        server_port, client_port = free_ports(2)
        nodes["server-1"] = replace(nodes["server-1"], https_port=server_port, https_names=("mesh.example",))
        nodes["client-1"] = replace(nodes["client-1"], https_port=client_port)
        await datacenter.start()
        names = {"server-1": "mesh.example", "client-1": "client-1.node.consul"}

        async def certificates() -> list[bytes]:
            return [await served_certificate(nodes[node], ca, name) for node, name in names.items()]

        first = await poll(certificates, all)
        assert (nodes["client-1"].data_dir / "https.pem").stat().st_mode & 0o777 == 0o600
        monkeypatch.setattr(https_renewal, "utc_now", lambda: utc_now() + datetime.timedelta(days=500))
        await poll(certificates, lambda renewed: all(renewed) and not set(renewed) & set(first))


def test_a_certificate_is_kept_until_it_ages_or_its_ca_is_dropped(tmp_path: Path) -> None:
    old, new = create_node_ca(tmp_path / "old"), create_node_ca(tmp_path / "new")
    file, _ = issue_https_cert(old.directory, "web")
    both = tmp_path / "both.pem"
    both.write_text(new.ca.read_text() + old.ca.read_text())
    assert not https_renewal.is_due(file, old.ca, utc_now() + datetime.timedelta(days=480))
    assert https_renewal.is_due(file, old.ca, utc_now() + datetime.timedelta(days=490))
    assert not https_renewal.is_due(file, both, utc_now())
    assert https_renewal.is_due(file, new.ca, utc_now())


def test_a_certificate_is_due_once_a_successor_with_the_same_name_has_replaced_its_ca(tmp_path: Path) -> None:
    old = create_node_ca(tmp_path)
    file, _ = issue_https_cert(old.directory, "web")
    successor, _ = generate_successor(x509.load_pem_x509_certificate(old.ca.read_bytes()), utc_now())
    old.ca.write_bytes(certificate_pem(successor))
    assert https_renewal.is_due(file, old.ca, utc_now())


async def test_no_certificate_passes_for_a_node_and_no_agent_for_a_server(tmp_path: Path) -> None:
    _, csr = create_csr("any")
    async with cluster(tmp_path, servers=1, clients=1) as running:
        server, client = (await running.leader()).backend, running.clients["client-1"].backend
        for name in ("server.dc1.lictor", "*.DC1.Lictor.", "server.dc1\u3002lictor"):
            with pytest.raises(BadRequest, match="reserved for node certificates"):
                await call_operator(server, SignHttps(csr, (name,)))
        with pytest.raises(Refused, match="must be created on a server"):
            await call_operator(client, SignHttps(csr, ("mesh.example",)))
        signed = await call_operator(client, SignAgentHttps(csr, "server-1", ("mesh.example",)))
        names = parse(ssl.PEM_cert_to_DER_cert(signed["Certificate"])).dns_names
        assert names == ("client-1.node.consul", "client-1.node.dc1.consul", "localhost")


async def test_an_agent_gets_no_address_from_which_it_does_not_connect(tmp_path: Path) -> None:
    _, csr = create_csr("any")
    async with cluster(tmp_path, servers=1, clients=1) as running:
        server, client = (await running.leader()).backend, running.clients["client-1"].backend
        for name in ("other", "client-1"):
            node = Node(name, "10.0.0.2", tagged_addresses={"wan": "2001:db8::2"}, meta={VERSION_META: "0.7.0"})
            (await server.apply(RegisterNode(node))).unwrap()
        wanted = ("10.0.0.2", "::ffff:10.0.0.2", "2001:DB8:0::2", "10.0.0.3", "127.0.0.9")
        signed = await call_operator(client, SignAgentHttps(csr, "client-1", wanted))
    extensions = x509.load_pem_x509_certificate(signed["Certificate"].encode()).extensions
    addresses = extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(
        x509.IPAddress
    )
    assert list(map(str, addresses)) == ["127.0.0.9", "127.0.0.1", "::1"]


def test_one_command_turns_https_on_and_off(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with set_up_hosts(tmp_path, "server-1") as (server,):
        server.set_up_server()
        config = (server.directory / "cluster.toml").read_text()
        command = f"lictor setup https -address 127.0.0.1 -port {port} -name mesh.example -json"
        result = json.loads(server.shell(command))
        assert (result["Changed"], result["Address"]) == (True, f"https://127.0.0.1:{port}")
        assert json.loads(server.shell(command)) == result | {"Changed": False}
        tls = TlsSettings(ca_file=result["CAFile"])
        grant = "lictor acl token create -policy-name builtin/global-read-only -expires-ttl 2160h -json"
        prometheus = Api(result["Address"], token=json.loads(server.shell(grant))["SecretID"], tls=tls)
        assert prometheus.get("/v1/agent/metrics").json()

        server.shell("lictor tls cert create -node web-1 -https -dir without-key")
        assert (server.home / "without-key/ca.pem").read_text() == Path(result["CAFile"]).read_text()
        certificate = (server.home / "without-key/web-1-https.pem").read_text()
        assert parse(ssl.PEM_cert_to_DER_cert(certificate)).dns_names == ("web-1", "localhost")

        assert "does not serve HTTPS" in server.shell("lictor setup https -remove")
        assert (server.directory / "cluster.toml").read_text() == config
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port))


def test_setup_prints_a_name_if_a_clients_certificate_lacks_its_address(tmp_path: Path) -> None:
    """As behind a NAT. Here, the address is the server's."""
    (port,) = free_ports(1)
    with set_up_hosts(tmp_path, "server-1", "client-1") as (server, client):
        server.shell(f"lictor setup server {server.flags} -bind 127.0.0.5 -rpc-port {server.rpc_port}")
        server.shell("lictor join-token create >join.token")
        client.join(server.home / "join.token")
        result = json.loads(client.shell(f"lictor setup https -address 127.0.0.5 -port {port} -json"))
        assert result["Address"] == f"https://client-1.node.consul:{port}"

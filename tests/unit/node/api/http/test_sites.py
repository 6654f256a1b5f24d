"""The HTTP API's listen addresses, and who may use each."""

import asyncio
import ipaddress
import ssl
import stat
from pathlib import Path

import aiohttp
import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from node.config.file import load_config
from node.errors import ConfigErrors, PkiError
from node.host.installation import envoy_install_command
from node.security.tls import certificates as pki
from node.security.tls.https import https_settings
from tests.support.api.http_api import SigningBackend, TestCa, serving
from tests.support.nodes.bare_parts import host_services
from tests.support.ports import free_ports


def config_file(directory: Path, keys: str, cluster: str = "") -> Path:
    file = directory / "cluster.toml"
    ports = "http_port = 0\ndns_port = 0\n"
    server = f'[nodes.s]\nrole = "server"\n{ports}'
    file.write_text(f'[cluster]\n{cluster}\n{server}[nodes.c]\nrole = "client"\ngrpc_port = 0\ndns_port = 0\n{keys}')
    return file


async def test_plain_http_a_unix_socket_and_https_are_served_at_once(tmp_path: Path) -> None:
    plain, tls = free_ports(2)
    files = pki.create_node_ca(tmp_path / "tls")
    cert, key = pki.issue_https_cert(files.directory, "c", ["mesh.example"])
    text = f'http_port = {plain}\nhttps_port = {tls}\nhttp_socket = "api.sock"\n'
    text += f'https_cert_file = "{cert}"\nhttps_key_file = "{key}"\n'
    config = load_config(config_file(tmp_path, text, 'http_allowed_hosts = ["Mesh.Example"]'))
    backend = SigningBackend(TestCa())
    services = host_services(config, config.node("c"), backend)
    await services.start()
    path = "/v1/agent/services"
    try:
        async with aiohttp.ClientSession() as http:
            for host, status in (("mesh.example", 200), ("evil.example", 403)):
                async with http.get(f"http://127.0.0.1:{plain}{path}", headers={"Host": host}) as answer:
                    assert answer.status == status
                    text = await answer.text()
            assert "add the name to http_allowed_hosts" in text
            trust = ssl.create_default_context(cafile=str(files.ca))
            async with http.get(f"https://localhost:{tls}{path}", ssl=trust) as answer:
                assert answer.status == 200
            for origin, status in (("https://c", 200), ("https://evil.example", 403)):  # c is only in the certificate
                headers, url = {"Host": "c", "Origin": origin}, f"https://localhost:{tls}/v1/agent/service/register"
                async with http.put(url, json={"Name": "web"}, headers=headers, ssl=trust) as answer:
                    assert answer.status == status
        socket = tmp_path / "api.sock"
        assert stat.S_IMODE(socket.stat().st_mode) == 0o660
        async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(socket))) as http:
            async with http.get(f"http://localhost{path}") as answer:
                assert answer.status == 200
    finally:
        await services.stop()
        await backend.close()


async def test_the_xds_port_is_reported_as_closed_without_the_envoy_extra(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("node.processes.startup.agent_options.xds_available", lambda: False)
    monkeypatch.setattr("node.api.envoy.install.xds_available", lambda: False)
    caplog.set_level("INFO", "lictor.node")
    http, grpc = free_ports(2)
    file = config_file(tmp_path, f"http_port = {http}\n")
    file.write_text(file.read_text().replace("grpc_port = 0", f"grpc_port = {grpc}"))
    config, backend = load_config(file), SigningBackend(TestCa())
    services = host_services(config, config.node("c"), backend)
    await services.start()
    try:
        assert f"xDS is not served on port {grpc}; to use Envoy, run: {envoy_install_command()}" in caplog.text
        assert services.agent.options.grpc_port == 0
    finally:
        await services.stop()
        await backend.close()


async def test_a_reload_with_an_unreadable_key_changes_nothing(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    files = pki.create_node_ca(tmp_path / "tls")
    cert, key = pki.issue_https_cert(files.directory, "c")
    text = f'http_port = 0\nhttps_port = {port}\nhttps_cert_file = "{cert}"\nhttps_key_file = "{key}"\n'
    config = load_config(config_file(tmp_path, text))
    backend = SigningBackend(TestCa())
    services = host_services(config, config.node("c"), backend)
    await services.start()
    trust = ssl.create_default_context(cafile=str(files.ca))

    async def shown() -> object:
        _, writer = await asyncio.open_connection("localhost", port, ssl=trust)
        writer.close()
        return writer.get_extra_info("peercert")["serialNumber"]

    try:
        before, good = await shown(), key.read_bytes()
        form = (Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret"))
        key.write_bytes(load_pem_private_key(good, None).private_bytes(*form))
        with pytest.raises(PkiError, match=r"HTTPS of c: .*c-https-key\.pem is encrypted"):
            await services.certificates.reload(config.node("c"), config.node("c"))
        assert await shown() == before
        pki.issue_https_cert(files.directory, "c")
        await services.certificates.reload(config.node("c"), config.node("c"))
        assert await shown() != before
    finally:
        await services.stop()
        await backend.close()


async def test_a_client_without_a_certificate_is_told_that_it_needs_one(tmp_path: Path) -> None:
    files = pki.create_node_ca(tmp_path / "tls")
    cert, key = pki.issue_https_cert(files.directory, "c", [])
    keys = (
        f'https_port = 1\nhttps_cert_file = "{cert}"\nhttps_key_file = "{key}"\nhttps_client_ca_file = "{files.ca}"\n'
    )
    context = https_settings(load_config(config_file(tmp_path, keys)).node("c")).context()
    server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0, ssl=context)
    async with server:
        port = server.sockets[0].getsockname()[1]
        trust = ssl.create_default_context(cafile=str(files.ca))
        reader, writer = await asyncio.open_connection("localhost", port, ssl=trust)
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        with pytest.raises(ssl.SSLError, match="certificate required"):
            await reader.read()
        writer.close()
        reader, writer = await asyncio.open_connection("localhost", port)
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        assert await asyncio.wait_for(reader.read(), 30) == b""  # no TLS: closed at once
        writer.close()


async def test_the_container_address_serves_only_the_container_network(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        node.runner.listener.networks["127.0.0.1"] = ipaddress.ip_network("172.17.0.0/16")
        async with aiohttp.ClientSession() as http, http.get(node.url + "/v1/agent/services") as answer:
            assert answer.status == 403
            assert "Only clients in 172.17.0.0/16" in await answer.text()


@pytest.mark.parametrize(
    ("keys", "fault"),
    [
        ('container_address = "0.0.0.0"', "must be this host's address in the container network"),
        ('container_address = "8.8.8.8"', "must be this host's address in the container network"),
        ('container_address = "docker0"', "must be an IP address"),
        ('http_port = 0\ncontainer_address = "172.17.0.1"', "needs an http_port"),
        ('https_address = "10.0.0.4"', "protected by ACLs: set cluster.acl_enabled"),
        ('http_address = "10.0.0.4"', "set https_address and https_port for remote clients"),
    ],
)
def test_addresses_that_would_open_the_api_to_the_network_are_refused(tmp_path: Path, keys: str, fault: str) -> None:
    with pytest.raises(ConfigErrors, match=fault):
        load_config(config_file(tmp_path, keys))

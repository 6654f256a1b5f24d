"""Clients that connect over IPv6, support only one type of key, or have a certificate from an intermediate CA."""

import socket
import subprocess
from pathlib import Path

import pytest

from raftstate.model.proxy.sidecar import ClientValidation, GatewayListener, ListenerCertificate
from tests.support.gateways.ingress import certificate_for, gateway, https
from tests.support.sidecars.agentless import Mesh

pytestmark = pytest.mark.external


def issue(folder: Path, name: str, issuer: str = "") -> ListenerCertificate:
    """Return the files of a new RSA certificate."""
    signer = ["-CA", f"{issuer}.pem", "-CAkey", f"{issuer}.key"] if issuer else []
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={name}", *signer]
    subprocess.run(
        [*command, "-keyout", f"{name}.key", "-out", f"{name}.pem"], cwd=folder, check=True, capture_output=True
    )
    return ListenerCertificate(f"{folder}/{name}.pem", f"{folder}/{name}.key", from_files=True)


async def test_ipv6_is_served_unless_another_program_has_that_port() -> None:
    async with Mesh() as mesh, gateway(mesh) as edge:
        over_ipv6 = ("--connect-to", f"::[::1]:{edge.port}")
        with socket.create_server(("::", edge.port), family=socket.AF_INET6):
            await edge.serve({}, {}, GatewayListener(also_ipv6=True))
            assert (await edge.curl("/"))[0] == 404
            assert not edge.member.sidecar.report().error
        await edge.serve({}, {}, GatewayListener(also_ipv6=True, head_bytes_max=9000))
        assert (await edge.curl("/", *over_ipv6))[0] == 404
        await edge.serve({}, {}, GatewayListener())
        assert (await edge.curl("/", *over_ipv6))[0] == 0


async def test_rsa_and_ecdsa_certificates_serve_one_host(tmp_path: Path) -> None:
    async with Mesh() as mesh, gateway(mesh, secure=True) as edge:
        await edge.serve({}, {}, https(certificate_for("shop.example"), issue(tmp_path, "shop.example")))
        for host in ("shop.example", "127.0.0.1"):
            for key_type in ("RSA", "ECDSA"):
                only = ("--tls-max", "1.2", "--ciphers", f"ECDHE-{key_type}-AES128-GCM-SHA256")
                assert (await edge.curl("/", *only, host=host))[0] == 404


async def test_an_intermediate_ca_is_trusted_without_its_root(tmp_path: Path) -> None:
    issue(tmp_path, "root")
    validation = ClientValidation(ca_file=issue(tmp_path, "partners", "root").certificate)
    async with Mesh() as mesh, gateway(mesh, secure=True) as edge:
        await edge.serve({}, {}, https(certificate_for("shop.example"), client_validation=validation))
        for issuer, status in (("partners", 404), ("root", 0)):
            client = issue(tmp_path, "client", issuer)
            assert (await edge.curl("/", "--cert", client.certificate, "--key", client.private_key))[0] == status

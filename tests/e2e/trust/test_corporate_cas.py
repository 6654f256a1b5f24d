"""A table of CAs, each with its own habits. Under each, calls pass through sidecars, Envoy and a gateway."""

import asyncio
import json
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cryptography import x509

from node.agent.proxy_config.leaf_keys import signed_by
from node.config import vault_settings
from tests.support.envoy.across_clusters import EnvoyWorkload
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.peering import clusters
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.promises import wait_until
from tests.support.sidecars.linked_mesh import Workload
from tests.support.trust.corporate_cas import CONSTRAINED, HABITS, OpensslCa
from tests.support.trust.external_ca import (
    CONFIGURATION,
    EXTERNAL,
    active_root,
    findings,
    leaf_of,
    lictor,
    load,
    until_verified,
    verifies,
)
from tests.support.trust.vault import SIGN_POLICY, Vault, vault_server

pytestmark = [pytest.mark.slow, pytest.mark.external]

HOST = "shop.corp.example"


async def shop(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(ConnectionError, asyncio.IncompleteReadError):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
    writer.close()


def gateway_entry(port: int, *hosts: str) -> dict[str, Any]:
    listener = {"Port": port, "Protocol": "http", "Services": [{"Name": "shop", "Hosts": hosts}]}
    return {"Kind": "ingress-gateway", "Name": "edge", "TLS": {"Enabled": True}, "Listeners": [listener]}


@dataclass
class SignedMesh:
    cluster: Datacenter
    gateway_port: int
    envoy: Workload
    web: Workload
    identity: Path

    async def check(self, corporate_root: Path) -> None:
        """Wait until every proxy presents a leaf of the active root, and call through each."""
        root = (await active_root(self.cluster))["RootCert"]
        leaf = await poll(
            lambda: leaf_of(self.cluster, "api.v2"),
            lambda leaf: signed_by(leaf["CertPEM"], root) and verifies(leaf["CertPEM"], corporate_root),
        )
        self.identity.write_text(leaf["PrivateKeyPEM"] + leaf["CertPEM"])
        member = ssl.create_default_context(cadata=root)
        member.check_hostname = False
        member.load_cert_chain(self.identity)
        for name in ("envoy", "web"):
            port = (await self.cluster.get(f"/v1/catalog/connect/{name}"))[0]["ServicePort"]
            await until_reply(member, port, b"\n", name.encode())
        assert await self.envoy.call("web") == "web@dc1"
        assert await self.web.call("envoy") == "envoy@dc1"
        browser = ssl.create_default_context(cafile=corporate_root)
        await until_reply(browser, self.gateway_port, f"GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode(), b" 204 ")


async def until_reply(context: ssl.SSLContext, port: int, request: bytes, expected: bytes) -> None:
    def call() -> bytes:
        try:
            with (
                socket.create_connection(("127.0.0.1", port), 10) as raw,
                context.wrap_socket(raw, server_hostname=HOST if context.check_hostname else None) as connection,
            ):
                connection.sendall(request)
                return connection.recv(100)
        except OSError as error:
            return str(error).encode()

    await poll(lambda: asyncio.to_thread(call), lambda reply: expected in reply)


@asynccontextmanager
async def busy_mesh(directory: Path) -> AsyncIterator[SignedMesh]:
    """Run a mesh in which no call between the sidecar and Envoy may fail."""
    need_envoy()
    options = {"settings": 'default_intention_policy = "allow"\n[audit_log]\nenabled = true', "xds": True}
    async with clusters(directory, us=options) as made, AsyncExitStack() as stack:
        us = made["us"]
        (port,) = free_ports(1)
        await us.put("/v1/config", {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"})
        await us.put("/v1/config", gateway_entry(port, HOST))
        envoy, sidecar, *_ = await asyncio.gather(
            EnvoyWorkload(stack, us, "envoy").run(web={"DestinationName": "web"}),
            Workload(stack, us, "web").start("envoy"),
            Workload(stack, us, "shop").start(handler=shop),
            Workload(stack, us, "edge").start(gateway="ingress-gateway"),
        )
        async with load((envoy, "web"), (sidecar, "envoy")) as outcomes:
            yield SignedMesh(us, port, envoy, sidecar, directory / "identity.pem")
        assert all(outcomes)


@pytest.fixture(autouse=True)
def _prompt_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.agent.proxy_config.leaf.ROTATION_SPREAD_S", 0.5)


async def test_cas_made_with_openssl(tmp_path: Path) -> None:
    async with busy_mesh(tmp_path) as mesh:
        for name, habit in HABITS.items():
            print("CA:", name)
            csr = await mesh.cluster.put(f"{EXTERNAL}/csr", {"Next": habit.is_next})
            ca = await asyncio.to_thread(OpensslCa, tmp_path / name, habit)
            files = await asyncio.to_thread(ca.respond, csr)
            assert await lictor(mesh.cluster, "ca", "install", *map(str, files)) == 0
            await mesh.check(ca.root)
        for name in ("envoy", "web", "edge"):  # each kind of stream has received keys
            path = f"/v1/operator/audit-log?object=leaf/{name}"
            await poll(partial(mesh.cluster.get, path), lambda listing: listing["Records"])


def vault_roots(vault: Vault) -> dict[str, str]:
    """Create a CA of each kind, and return the roots by mount."""
    roots = {"pki": vault.create_ca()}
    vault.write("sys/policies/acl/sign", policy=SIGN_POLICY.replace("pki/", "+/"))
    for mount in ("renewed", "constrained"):
        vault.write(f"sys/mounts/{mount}", type="pki", config={"max_lease_ttl": "87600h"})

    old = vault.write("renewed/root/generate/internal", common_name="Renewed Root", key_type="ec", ttl="5s")["data"]
    renewed = vault.write("renewed/root/generate/existing", common_name="Renewed Root", ttl="87600h")["data"]
    vault.write("renewed/config/issuers", default=renewed["issuer_id"])
    assert old["certificate"] in vault.read("renewed/cert/ca_chain")["data"]["ca_chain"]
    roots["renewed"] = renewed["certificate"]

    csr = vault.write("constrained/intermediate/generate/internal", common_name="Issuing CA")["data"]["csr"]
    fields = {"common_name": "Issuing CA", "permitted_dns_domains": "corp.example", "ttl": "20000h"}
    issued = vault.write("pki/root/sign-intermediate", csr=csr, **fields)["data"]["certificate"]
    vault.write("constrained/intermediate/set-signed", certificate=f"{issued}\n{roots['pki']}")
    wait_until(lambda: time.time() > old["expiration"] + 1)
    return roots | {"constrained": roots["pki"]}


async def test_cas_made_with_vault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def standby(request: web.BaseRequest) -> web.Response:
        return web.Response(status=307, headers={"Location": vault.address + request.path})

    monkeypatch.setattr(vault_settings, "CREDENTIAL_DIRECTORIES", (f"{tmp_path}/",))
    token = tmp_path / "token"
    root = tmp_path / "corp.pem"
    with vault_server(tmp_path) as vault:
        roots = vault_roots(vault)
        token.write_text(vault.create_token(ttl="1h", renewable=False))
        async with busy_mesh(tmp_path) as mesh, RawTestServer(standby, host="127.0.0.1") as server:
            # By hand, for the active root: Vault changes only the string type of the subject.
            csr = await mesh.cluster.put(f"{EXTERNAL}/csr", {})
            name = x509.load_pem_x509_csr(csr.encode()).subject
            fields = {"common_name": name.rfc4514_string().removeprefix("CN="), "exclude_cn_from_sans": True}
            issued = vault.write("pki/root/sign-intermediate", csr=csr, **fields)["data"]["certificate"]
            assert x509.load_pem_x509_certificate(issued.encode()).subject.public_bytes() != name.public_bytes()
            await leaf_of(mesh.cluster)
            await mesh.cluster.put(EXTERNAL, {"Chain": f"{issued}\n{roots['pki']}"})
            root.write_text(roots["pki"])
            await until_verified(mesh.cluster, root)
            await mesh.check(root)

            for mount, pem in roots.items():
                print("CA:", mount)
                root.write_text(pem)
                config = {"Address": str(server.make_url("/")), "RootPKIPath": mount, "TokenFile": str(token)}
                await mesh.cluster.put(CONFIGURATION, {"Provider": "vault", "Config": config})
                await mesh.check(root)

            # Twice, because the check that follows a new configuration may find the first one.
            for renewable in (True, False):
                token.write_text(vault.create_token(ttl="1h", renewable=renewable))
                await poll(lambda: mesh.cluster.get(EXTERNAL), lambda row: bool(row["TokenExpires"]) != renewable)  # noqa: B023


async def test_forbidden_names_are_reported_before_they_are_used(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ca = OpensslCa(tmp_path / "ca", CONSTRAINED)
    async with clusters(tmp_path, us={}) as made:
        us = made["us"]

        async def install() -> int:
            files = ca.respond(await us.put(f"{EXTERNAL}/csr", {"Next": True}))
            return await lictor(us, "ca", "install", *map(str, files))

        await us.put("/v1/config", {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"})
        for hosts, forbidden in (((HOST, "shop.test"), "shop.test"), ((), "*.ingress.consul")):
            await us.put("/v1/config", gateway_entry(8443, *hosts))
            assert await install() == 1
            assert f"forbid {forbidden}" in capsys.readouterr().err
        assert not (await active_root(us))["ExternalChain"]

        await us.put("/v1/config", gateway_entry(8443, HOST))
        assert await install() == 0
        assert "auto_encrypt (its name constraints forbid localhost)" in capsys.readouterr().err
        file = tmp_path / "edge.json"
        file.write_text(json.dumps(gateway_entry(8443, "shop.test")))
        assert await lictor(us, "config", "write", str(file)) == 0
        assert "forbid shop.test" in capsys.readouterr().err
        assert await install() == 0, "a gateway that fails already does not prevent a renewal"
        assert "forbid shop.test" in capsys.readouterr().err
        await poll(lambda: findings(us), lambda found: "shop.test" in found.get("external-ca-forbids-host", ""))
        await us.put("/v1/config", gateway_entry(8443, HOST))
        await poll(lambda: findings(us), lambda found: not found)


async def test_a_gateway_recovers_once_a_forbidden_host_is_removed(tmp_path: Path) -> None:
    ca = OpensslCa(tmp_path / "ca", CONSTRAINED)
    async with clusters(tmp_path, us={}) as made, AsyncExitStack() as stack:
        us = made["us"]
        (port,) = free_ports(1)
        files = ca.respond(await us.put(f"{EXTERNAL}/csr", {"Next": True}))
        assert await lictor(us, "ca", "install", *map(str, files)) == 0
        await us.put("/v1/config", {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"})
        await us.put("/v1/config", gateway_entry(port, HOST, "shop.test"))
        await Workload(stack, us, "edge").start(gateway="ingress-gateway")
        client = ssl.create_default_context(cafile=ca.root)
        request = f"GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode()
        await until_reply(client, port, request, b"permitted subtree violation")

        await us.put("/v1/config", gateway_entry(port, HOST))
        await until_reply(client, port, request, b"HTTP/1.1 ")

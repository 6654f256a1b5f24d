"""An external CA signs the mesh's root: OpenSSL by hand, and a real Vault."""

import asyncio
import json
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from cli.api.client import Api
from cli.main import main
from node.config import vault_settings
from node.host.x509 import key_pem
from node.security.ca import issuers
from node.server.mesh_ca import external_ca
from raftstate.clock import utc_now
from tests.support.envoy.across_clusters import EnvoyWorkload
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import running
from tests.support.nodes.peering import clusters, export, peer
from tests.support.nodes.released import command, released
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import App, naming
from tests.support.sidecars.linked_mesh import Connection, Workload
from tests.support.trust.expiring import certificate
from tests.support.trust.external_ca import (
    CONFIGURATION,
    EXTERNAL,
    active_root,
    findings,
    leaf_of,
    lictor,
    load,
    openssl,
    until_verified,
    verifies,
)
from tests.support.trust.shared_secret import CURRENT, KEYS, holds
from tests.support.trust.vault import SIGN_POLICY, Vault, vault_server

pytestmark = [pytest.mark.slow, pytest.mark.external]

CA = "basicConstraints=critical,CA:true\nkeyUsage=critical,keyCertSign,cRLSign\n"
NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
DAY_S = 86_400


def signed(csr: str, issuer: Path, extensions: str, *flags: str) -> str:
    """Sign a request with ``ISSUER.pem`` and ``ISSUER.key``."""
    (file := issuer.with_name("extensions")).write_text(extensions)
    keys = ("-CA", issuer.with_suffix(".pem"), "-CAkey", issuer.with_suffix(".key"))
    return openssl("x509", "-req", *keys, "-days", "365", "-extfile", file, *flags, text=csr)


@pytest.fixture
def vault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Vault]:
    """A Vault whose root is in ``corp.pem``."""
    monkeypatch.setattr(external_ca, "RETRY_S", 2.0)
    with vault_server(tmp_path) as vault:
        (tmp_path / "corp.pem").write_text(vault.create_ca())
        yield vault


async def test_a_root_is_signed_by_hand(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    corp, root, file = tmp_path / "corp", tmp_path / "corp.pem", tmp_path / "chain.pem"
    usage = ("-addext", "keyUsage=critical,keyCertSign")
    openssl(
        "req", "-x509", *NEW_KEY, *usage, "-days", "900", "-subj", "/CN=Corp", "-keyout", f"{corp}.key", "-out", root
    )
    async with clusters(tmp_path, us={"servers": 3}) as made, AsyncExitStack() as stack:
        us = made["us"]

        async def request(*flags: str) -> str:
            capsys.readouterr()
            assert await lictor(us, "ca", "csr", *flags) == 0
            return capsys.readouterr().out

        async def install(chain: str) -> str:
            file.write_text(chain)
            capsys.readouterr()
            code = await lictor(us, "ca", "install", str(file))
            return "installed" if code == 0 else capsys.readouterr().err

        csr, first, before, issuer = await request(), await active_root(us), await leaf_of(us), root.read_text()
        constraint = "nameConstraints=critical,permitted;URI:.corp.example\n"
        for chain, message in (
            ("text", "PEM, DER or PKCS #7"),
            (issuer, "no certificate for the active or the next root"),
            (first["RootCert"], "no certificate for the active or the next root"),
            (signed(csr, corp, CA), "lacks the certificate of its issuer"),
            (signed(csr, corp, CA + constraint) + issuer, "permitted subtree violation"),
            (signed(csr, corp, CA + "extendedKeyUsage=serverAuth\n") + issuer, "purpose"),
            (signed(csr, corp, "basicConstraints=CA:false\n") + issuer, "does not verify"),
        ):
            assert message in await install(chain)
        assert await active_root(us) == first
        assert await lictor(us, "snapshot", "save", str(tmp_path / "unsigned.snap")) == 0

        change = asyncio.ensure_future(us.get(f"/v1/agent/connect/ca/leaf/native?index={before['ModifyIndex']}"))
        assert await install(issuer + signed(csr, corp, CA)) == "installed"
        assert verifies((await change)["CertPEM"], root)
        assert (await active_root(us))["ID"] == first["ID"]
        sidecar = await Workload(stack, us, "web").start()
        assert sidecar.config.leaf is not None
        assert sidecar.config.leaf.cert_pem.count("BEGIN") == 1, "proxies get no chain"
        notes = (await us.get("/v1/mesh/status?fresh"))["Notes"]
        assert any(text.startswith("CN=Corp signs the mesh CA's root, with 364 days") for text in notes), notes

        (port,) = free_ports(1)
        listener = {"Port": port, "Protocol": "tcp", "Services": [{"Name": "web"}]}
        entry = {"Kind": "ingress-gateway", "Name": "edge", "TLS": {"Enabled": True}, "Listeners": [listener]}
        await us.put("/v1/config", entry)
        await Workload(stack, us, "edge").start(gateway="ingress-gateway")
        context = ssl.create_default_context(cafile=root)

        def handshake() -> bool:
            with suppress(OSError), socket.create_connection(("127.0.0.1", port), 10) as raw:
                context.wrap_socket(raw, server_hostname="web.ingress.consul").close()
                return True
            return False

        await poll(lambda: asyncio.to_thread(handshake))

        # The next root survives a new cluster key and a new leader, and is not trusted while it waits.
        csr = await request("-next")
        await us.put("/v1/operator/keys/rotate")
        await us.request("POST", "/v1/operator/raft/transfer-leader")
        assert openssl("req", "-noout", "-pubkey", text=await request("-next")) == openssl(
            "req", "-noout", "-pubkey", text=csr
        )
        assert len((await us.get("/v1/connect/ca/roots"))["Roots"]) == 1
        name = x509.load_pem_x509_csr(csr.encode()).subject.rfc4514_string()
        activated = time.time()
        assert await install(signed(csr, corp, CA, "-subj", f"/O=Corp/{name}") + issuer) == "installed"
        second = await poll(lambda: active_root(us), lambda row: row["ID"] != first["ID"])
        start = x509.load_pem_x509_certificate(second["RootCert"].encode()).not_valid_before_utc.timestamp()
        assert start >= int(activated) - 300, "old roots are retired counting from here"
        await until_verified(us, root)

        csr = await request("-next")
        assert await lictor(us, "ca", "rotate") == 0
        assert "has not signed the new root" in capsys.readouterr().err
        await poll(lambda: findings(us), lambda found: list(found) == ["external-ca-unsigned"])
        assert "no certificate for" in await install(signed(csr, corp, CA) + issuer), "its key may have leaked too"
        assert await install(signed(await request("-next"), corp, CA) + issuer) == "installed"
        await until_verified(us, root)
        await poll(lambda: findings(us), lambda found: not found)
        assert await lictor(us, "snapshot", "save", str(tmp_path / "signed.snap")) == 0
        assert await lictor(us, "ca", "uninstall") == 0
        await poll(lambda: leaf_of(us), lambda leaf: not verifies(leaf["CertPEM"], root))

        for name, is_lost in (("signed", False), ("signed", False), ("unsigned", True)):
            assert await lictor(us, "snapshot", "restore", str(tmp_path / f"{name}.snap")) == 0
            assert ("lictor ca install" in capsys.readouterr().err) == is_lost
        assert await install(signed(await request(), corp, CA) + issuer) == "installed"
        await until_verified(us, root)


class ReleasedWorkload(Workload):
    """An instance whose sidecar runs the previous release, and calls ``envoy``."""

    async def run(self, log: Path) -> ReleasedWorkload:
        self.app = await App(naming(f"{self.service}@dc1")).start()
        self._stack.push_async_callback(self.app.stop)
        self.public, self._upstream = free_ports(2)
        proxy = {"Upstreams": [{"DestinationName": "envoy", "LocalBindPort": self._upstream}]}
        sidecar = {"SidecarService": {"Port": self.public, "Proxy": proxy}}
        await self.datacenter.put(
            "/v1/agent/service/register", {"Name": self.service, "Port": self.app.port, "Connect": sidecar}
        )
        address, tree = (
            self.datacenter.config.node("server-1").http_endpoint,
            await asyncio.to_thread(released),
        )
        words = ("-m", "cli", "connect", "proxy", "-sidecar-for", self.service, "-http-addr", address)
        process = running(*command(tree, *words), log=log)
        process.__enter__()
        self._stack.push_async_callback(asyncio.to_thread, process.__exit__, None, None, None)
        return self

    async def connect(self, upstream: str) -> Connection:
        return Connection(*await asyncio.open_connection("127.0.0.1", self._upstream))

    async def call(self, upstream: str) -> str:
        with suppress(ConnectionError):
            return await super().call(upstream)
        return ""


def is_served(port: int, identity: Path) -> bool:
    """Whether the app behind a sidecar's mesh port replies to a client with this key and chain."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(identity)
    with socket.create_connection(("127.0.0.1", port), 30) as raw:
        with suppress(ssl.SSLError, ConnectionError), context.wrap_socket(raw) as connection:
            connection.sendall(b"\n")
            return b"@" in connection.recv(100)
    return False


def sibling_identity(vault: Vault, directory: Path, uri: str) -> Path:
    """Return the key and chain of a leaf for a mesh identity, from another intermediate of the corporate root."""
    sibling, key = directory / "sibling", directory / "sibling-leaf.key"
    csr = openssl("req", "-new", *NEW_KEY, "-subj", "/CN=Sibling", "-keyout", f"{sibling}.key")
    issued = vault.write("pki/root/sign-intermediate", csr=csr, common_name="Sibling", ttl="1h")["data"][
        "certificate"
    ]
    sibling.with_suffix(".pem").write_text(issued)
    csr = openssl("req", "-new", *NEW_KEY, "-subj", "/CN=native", "-keyout", key)
    chain = signed(csr, sibling, f"subjectAltName=URI:{uri}\nextendedKeyUsage=clientAuth,serverAuth\n") + issued
    assert verifies(chain, directory / "corp.pem")
    key.write_text(key.read_text() + chain)
    return key


async def test_no_call_depends_on_vault(tmp_path: Path, vault: Vault, capsys: pytest.CaptureFixture[str]) -> None:
    need_envoy()
    root, file, allow = tmp_path / "corp.pem", tmp_path / "ca.json", 'default_intention_policy = "allow"'
    options = {"settings": allow, "xds": True}
    async with clusters(tmp_path, us=options, eu=options) as made, AsyncExitStack() as stack:
        us, eu = made["us"], made["eu"]
        await peer(us, eu, "us", "eu")
        await asyncio.gather(export(us, eu=["envoy", "web"]), export(eu, us=["far"]))
        for cluster, source, destination in ((us, "eu", "envoy"), (us, "eu", "web"), (eu, "us", "far")):
            sources = [{"Name": "*", "Peer": source, "Action": "allow"}]
            await cluster.put("/v1/config", {"Kind": "service-intentions", "Name": destination, "Sources": sources})
        envoy, old, web, far = await asyncio.gather(
            EnvoyWorkload(stack, us, "envoy").run(
                old={"DestinationName": "old"}, far={"DestinationName": "far", "DestinationPeer": "eu"}
            ),
            ReleasedWorkload(stack, us, "old").run(tmp_path / "old.log"),
            Workload(stack, us, "web").start("old"),
            Workload(stack, eu, "far").start("envoy=envoy@us.peer,web=web@us.peer"),
        )

        async def set_config(provider: str, **config: str) -> int:
            file.write_text(json.dumps({"Provider": provider, "Config": config}))
            return await lictor(us, "ca", "set-config", "-config-file", str(file))

        async def more_calls() -> None:
            count = len(outcomes) + 60
            await poll(lambda: asyncio.to_thread(len, outcomes), lambda made: made > count)

        async def metric(name: str) -> float:
            lines = (await us.request("GET", "/v1/agent/metrics?format=prometheus")).text.splitlines()
            return next(float(line.split()[-1]) for line in lines if line.startswith(name))

        calls = (envoy, "old"), (envoy, "far"), (old, "envoy"), (web, "old"), (far, "envoy"), (far, "web")
        async with load(*calls) as outcomes:
            settings, token = {"Address": vault.address, "root_pki_path": "/pki/"}, vault.create_token(ttl="1h")
            assert await set_config("vault", **settings, Token="wrong") == 1
            assert "permission denied" in capsys.readouterr().err
            assert (await us.get(CONFIGURATION))["Provider"] == "consul"
            assert await set_config("vault", **settings, Token=token, IntermediatePKIPath="inter") == 0
            assert "IntermediatePKIPath has no effect" in capsys.readouterr().err
            shown = await us.get(CONFIGURATION)
            assert (shown["Provider"], shown["Config"]["Token"]) == ("vault", "hidden")
            assert await us.put(CONFIGURATION, shown)
            shown["Config"]["Address"] = f"{vault.address}/other"
            assert "none is stored for this Address" in (await us.request("PUT", CONFIGURATION, shown)).text
            stored = await asyncio.to_thread(
                lambda: [item.read_bytes() for item in (tmp_path / "us").rglob("*") if item.is_file()]
            )
            assert any(vault.address.encode() in data for data in stored)
            assert not any(token.encode() in data for data in stored)

            leaf = await until_verified(us, root)
            (own := tmp_path / "own.pem").write_text(leaf["PrivateKeyPEM"] + leaf["CertPEM"])
            sibling = await asyncio.to_thread(sibling_identity, vault, tmp_path, leaf["ServiceURI"])
            for name in ("envoy", "old", "web"):
                port = (await us.get(f"/v1/catalog/connect/{name}"))[0]["ServicePort"]
                assert await asyncio.to_thread(is_served, port, own), name
                assert not await asyncio.to_thread(is_served, port, sibling), name
            assert await metric("lictor_ca_external_expires_seconds") > 360 * DAY_S

            # Vault backdates by 30 s, so each of these certificates is due at once.
            vault.write("sys/mounts/pki/tune", default_lease_ttl="25s", max_lease_ttl="25s")
            assert await lictor(us, "ca", "rotate") == 0
            for _ in range(2):
                chain = (await active_root(us))["ExternalChain"]
                await poll(lambda: active_root(us), lambda row: row["ExternalChain"] != chain)  # noqa: B023
                await until_verified(us, root)
                await more_calls()

            # A token that cannot be extended, because the leader would renew it.
            expiring, expires = vault.create_token(ttl="20s", renewable=False), time.time() + 21
            assert await set_config("vault", **settings, Token=expiring) == 0
            await asyncio.to_thread(vault.stop)
            await poll(lambda: findings(us), lambda found: "cannot fetch" in found.get("external-ca-failing", ""))
            assert await metric("lictor_ca_external_healthy") == 0
            assert await lictor(us, "ca", "rotate") == 0
            assert (await leaf_of(us, "new"))["CertPEM"]
            await asyncio.sleep(expires - time.time())
            await asyncio.to_thread(vault.start)
            await poll(lambda: findings(us), lambda found: "with 403" in found.get("external-ca-failing", ""))
            assert await set_config("vault", **settings, Token=token) == 0
            await poll(lambda: findings(us), lambda found: "external-ca-failing" not in found)
            await until_verified(us, root)

            assert await set_config("consul") == 0
            shown = await us.get(CONFIGURATION)
            assert (shown["Provider"], {"Token", "Address"} & shown["Config"].keys()) == ("consul", set())
            await poll(lambda: leaf_of(us), lambda leaf: not verifies(leaf["CertPEM"], root))
            assert await findings(us) == {}
            await more_calls()
        assert outcomes.count(False) == 0


async def test_the_leader_logs_in_checks_its_access_and_rotates_at_half_life(
    tmp_path: Path, vault: Vault, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(external_ca, "CHECK_INTERVAL_S", 0.0)
    vault.write("sys/auth/role", type="approle")
    vault.write("auth/role/role/mesh", token_policies=["sign"])
    (secret := tmp_path / "secret-id").write_text(vault.write("auth/role/role/mesh/secret-id")["data"]["secret_id"])
    (role := tmp_path / "role-id").write_text(vault.read("auth/role/role/mesh/role-id")["data"]["role_id"] + "\n")
    params = {"role_id_file_path": str(role), "secret_id_file_path": str(secret)}
    method = {"type": "approle", "mount_path": "role", "params": params}
    body = {"Provider": "vault", "Config": {"Address": vault.address, "RootPKIPath": "pki", "auth_method": method}}
    async with clusters(tmp_path, us={}) as made:
        us = made["us"]
        assert "credential files must be in" in (await us.request("PUT", CONFIGURATION, body)).text
        monkeypatch.setattr(vault_settings, "CREDENTIAL_DIRECTORIES", (f"{tmp_path}/",))
        await us.put(CONFIGURATION, body)
        signed_root, issued = await active_root(us), vault.request("LIST", "pki/certs").json()["data"]
        assert (await us.request("PUT", f"{EXTERNAL}/csr", {})).status == 409

        vault.write("auth/role/role/mesh", token_policies=["default"])
        text = (await poll(lambda: findings(us)))["external-ca-failing"]
        assert "permission denied" in text
        assert "364 days left" in text
        vault.write("auth/role/role/mesh", token_policies=["sign"])
        await poll(lambda: findings(us), lambda found: not found)
        assert vault.request("LIST", "pki/certs").json()["data"] == issued, "a check issues nothing"

        monkeypatch.setattr("node.server.mesh_ca.authority.RETIRE_MARGIN_S", -80 * 3600.0)
        await (await us.leader()).backend.authority.retire_old_roots(utc_now())
        monkeypatch.setattr(issuers, "half_life", lambda chain: chain[0].not_valid_before_utc)
        await poll(lambda: active_root(us), lambda row: row["ID"] != signed_root["ID"])
        await until_verified(us, tmp_path / "corp.pem")


async def test_what_needs_an_operator_is_reported(
    tmp_path: Path, vault: Vault, capsys: pytest.CaptureFixture[str]
) -> None:
    vault.write("sys/policies/acl/sign", policy=SIGN_POLICY.replace("pki/", "+/"))
    async with clusters(tmp_path, us={}) as made:
        us, file = made["us"], tmp_path / "ca.json"

        async def set_config(path: str = "pki", **token: Any) -> str:
            config = {"Address": vault.address, "RootPKIPath": path, "Token": vault.create_token(**token)}
            file.write_text(json.dumps({"Provider": "vault", "Config": config}))
            capsys.readouterr()
            await lictor(us, "ca", "set-config", "-config-file", str(file))
            return capsys.readouterr().err

        assert "vault secrets enable -path=new" in await set_config("new")
        vault.write("sys/mounts/new", type="pki")
        assert "vault write new/root/generate/internal" in await set_config("new")

        assert await set_config(period="1h") == ""
        assert "cannot be renewed beyond" in await set_config(ttl="1h", explicit_max_ttl="2h")
        assert "cannot be renewed beyond" in await set_config(ttl="12s", renewable=False)
        found = await poll(lambda: findings(us), lambda found: "external-ca-failing" in found)
        assert "token expired on" in found["external-ca-token-expires"]
        assert await set_config(period="1h") == ""
        await poll(lambda: findings(us), lambda found: not found)

        now = datetime.now(UTC)
        key = ec.generate_private_key(ec.SECP256R1())
        old = certificate("Old Root", now - timedelta(days=3650), now + timedelta(days=5), key)
        vault.write("new/config/ca", pem_bundle=(key_pem(key) + old.public_bytes(Encoding.PEM)).decode())
        assert await set_config("new", period="1h") == ""
        assert "CN=Old Root" in (await poll(lambda: findings(us)))["external-ca-expires"]
        root = vault.write("new/root/generate/internal", common_name="New Root", key_type="ec", ttl="700h")
        vault.write("new/config/issuers", default=root["data"]["issuer_id"])
        assert await lictor(us, "ca", "rotate") == 0
        await poll(lambda: findings(us), lambda found: not found)


def test_a_consul_configuration_takes_effect_once_the_cluster_is_secured(
    tmp_path: Path, vault: Vault, capsys: pytest.CaptureFixture[str]
) -> None:
    http, server, serf = free_ports(3)
    token = vault.create_token(period="60s")
    (tmp_path / "token").write_text(token)
    (config := tmp_path / "consul.hcl").write_text(f"""
        server = true
        bootstrap_expect = 1
        data_dir = "{tmp_path / "data"}"
        bind_addr = "127.0.0.1"
        encrypt = "{KEYS[0]}"
        ports {{ http = {http} server = {server} serf_lan = {serf} dns = -1 }}
        connect {{
          ca_provider = "vault"
          ca_config {{
            address = "{vault.address}"
            token_file = "{tmp_path / "token"}"
            root_pki_path = "pki"
            intermediate_pki_path = "connect-dc1-inter"
            intermediate_cert_ttl = "240h"
          }}
        }}
    """)
    api, log = Api(f"127.0.0.1:{http}", wait_s=30.0), tmp_path / "lictor.log"
    with running(*CURRENT, "agent", "-config-file", str(config), log=log):
        holds(lambda: "lictor secure" in api.get(EXTERNAL).json()["Error"])
        codes = [row["Code"] for row in api.get("/v1/mesh/status").json()["Troubles"]]
        assert "external-ca-unused" in codes
        holds(lambda: vault.read("auth/token/lookup-self", token=token)["data"].get("last_renewal_time"))
        holds(lambda: "the configured Vault is not used" in log.read_text())
        vault.write("sys/policies/acl/sign", policy=SIGN_POLICY.replace("update", "deny"))
        holds(lambda: "permission denied" in api.get(EXTERNAL).json()["Error"])
        vault.write("sys/policies/acl/sign", policy=SIGN_POLICY)
        assert main(["ca", "csr", "-http-addr", api.address]) == 1
        assert main(["snapshot", "save", "-http-addr", api.address, str(tmp_path / "old.snap")]) == 0
        assert main(["secure", "-recovery-file", str(tmp_path / "recovery"), "-http-addr", api.address]) == 0
        holds(lambda: verifies(api.get("/v1/agent/connect/ca/leaf/web").json()["CertPEM"], tmp_path / "corp.pem"))
        assert 9 * DAY_S < api.get(EXTERNAL).json()["Expires"] - time.time() < 11 * DAY_S
        assert vault.read("auth/token/lookup-self", token=token)["data"]["last_renewal_time"]

        assert main(["snapshot", "restore", "-http-addr", api.address, str(tmp_path / "old.snap")]) == 0
        assert "lictor ca set-config" in capsys.readouterr().err
        holds(lambda: "the restore has removed or replaced the external CA" in log.read_text())
        holds(lambda: log.read_text().count("signs the root from now on") == 2)
        holds(lambda: verifies(api.get("/v1/agent/connect/ca/leaf/web").json()["CertPEM"], tmp_path / "corp.pem"))
    assert "connect.ca_config.intermediate_pki_path has no effect" in log.read_text()
    assert token not in log.read_text()

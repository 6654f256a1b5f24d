"""Key rotation, encrypted backups and disaster recovery, with the CLI and whole nodes."""

import asyncio
import json
import shutil
import sys
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import force_setattr

from cli.main import main
from node.backend.acl.tokens import hash_secret
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.migration_rpcs import MigrationAccess
from node.backend.protocol.operator_rpcs import JoinWan
from node.backend.rpc.join import join
from node.errors import PkiError, Refused
from node.host.files import write_private
from node.multicluster.federation.wan_join import shared_key
from node.security.ca.key_ring import KeyRing, key_id
from node.security.tls.certificates import issue_node_cert
from node.security.tls.contexts import TlsFiles
from node.security.tls.join_tokens import parse_token
from node.server.acl_management.acl_writes import encode_write
from node.server.acl_management.batch_writes import write_batch
from node.server.backend.token_secrets import TokenSecrets
from node.server.keys.backups import FAILURE_KEY
from node.server.keys.resealing import count_by_key
from raftstate.model.rows.acl import Token
from raftstate.model.rows.acme import AcmeAccount, AcmeCertificate, certificate_key_name
from raftstate.model.rows.auth_method import AuthMethod
from raftstate.model.rows.certificates import ExternalCaState
from raftstate.model.rows.cluster_keys import (
    MIGRATION_NAME,
    NEXT_ROOT_NAME,
    NODE_CA_KEY,
    VAULT_NAME,
    auth_method_secret_name,
)
from raftstate.model.rows.kv import HISTORY_PURGE_KEY
from raftstate.model.rows.migration import ConsulServers, Phase
from raftstate.state import commands as c
from raftstate.state.sealed import SEALED_FIELDS, sealed_values
from tests.support.nodes.federation import Datacenter, federation
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.trust.key_pairs import Pair

pytestmark = pytest.mark.slow

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.server.keys.cluster_keys.SETTLE_S", 0.0)
    monkeypatch.setattr("node.server.keys.cluster_keys.CHECK_INTERVAL_S", 0.1)
    monkeypatch.setattr("cli.commands.snapshot.command.signal.signal", lambda *_: None)  # the CLI runs in a thread


async def lictor(dc: Datacenter, command: str, *arguments: object, node: str = "server-1") -> int:
    flags = ["-http-addr", dc.config.node(node).http_endpoint, *(["-token", dc.token] if dc.token else [])]
    return await asyncio.to_thread(main, [*command.split(), *flags, *map(str, arguments)])


async def store_secrets(dc: Datacenter) -> dict[str, str]:
    """Store a secret of every kind but a migration's, and return the new ACL token."""
    leader, pair = await dc.leader(), Pair()
    token: dict[str, str] = await dc.put("/v1/acl/token", {})
    query = {"Name": "q", "Token": token["SecretID"], "Service": {"Service": "web"}}
    assert (await dc.request("POST", "/v1/query", query)).status == 200
    await dc.put(
        "/v1/config",
        {"Kind": "inline-certificate", "Name": "shop", "Certificate": pair.certificate, "PrivateKey": pair.key},
    )
    account = {"KeyID": "id", "HMACKey": "c2VjcmV0c2VjcmV0c2VjcmV0"}
    entry = {"Kind": "acme-certificate", "Name": "shop", "Hosts": ["shop.example"], "ExternalAccount": account}
    await dc.put(
        "/v1/config", entry | {"Directory": f"https://127.0.0.1:{free_ports(1)[0]}/directory", "TermsAgreed": True}
    )
    seal = TokenSecrets(leader.keys.ring).seal
    vault = json.dumps(
        {"Address": f"http://127.0.0.1:{free_ports(1)[0]}", "RootPKIPath": "pki", "IntermediateCertTTL": "1h"}
    )
    for command in (
        c.UpsertAuthMethod(AuthMethod("sso", "oidc", sealed_secret=seal(auth_method_secret_name("sso"), "s"))),
        c.SetExternalCa(
            ExternalCaState(sealed_vault=seal(VAULT_NAME, vault), sealed_next_key=seal(NEXT_ROOT_NAME, "s"))
        ),
        c.SetAcmeAccount(AcmeAccount("account", seal("account", "s"))),
        c.SetAcmeCertificate(AcmeCertificate("shop", sealed_key=seal(certificate_key_name("shop"), "s"))),
    ):
        (await leader.backend.apply(command)).unwrap()
    await dc.put("/v1/operator/join-token", {"Name": "pool"})  # the servers also share the node CA
    return token


@asynccontextmanager
async def migrating(dc: Datacenter) -> AsyncIterator[None]:
    """Store the credentials of a migration from a Consul that is down."""
    leader = await dc.leader()
    consul = ConsulServers((f"http://127.0.0.1:{free_ports(1)[0]}",))
    access = msgspec.json.encode(MigrationAccess(consul, lictor_token=dc.token)).decode()
    sealed = TokenSecrets(leader.keys.ring).seal(MIGRATION_NAME, access)
    for command in (c.StartMigration(consul), c.DelegateMigration(sealed)):
        (await leader.backend.apply(command)).unwrap()
    yield
    for command in (c.SetMigrationPhase(Phase.ABORTING, "abort"), c.EndMigration("abort")):
        (await leader.backend.apply(command)).unwrap()


async def test_a_rotation_seals_every_kind_of_secret_again(tmp_path: Path, capsys: Capture) -> None:
    async with federation(tmp_path, datacenters=1, servers=3, clients=1, acl=True) as fed:
        dc, leader = fed["dc1"], await fed["dc1"].leader()
        token, old = await store_secrets(dc), leader.keys.ring.active
        join_token = parse_token((await dc.put("/v1/operator/join-token", {"Role": "server"}))["Token"])
        write = encode_write(dc.token, c.UpsertToken(Token(str(uuid.uuid4()), hash_secret("s"))), "the-request", "s")
        first_attempt = await call_operator(leader.backend, write)

        async with migrating(dc):
            assert {value.field for value in sealed_values(leader.nodes.store)} == set(SEALED_FIELDS)
            assert await lictor(dc, "operator keys rotate", node="client-1") == 0
            store = (await dc.leader()).nodes.store
            assert (await count_by_key(store, KeyRing(old))).keys() == {""}, "the old key opens nothing"
        address = ("127.0.0.1", leader.node.rpc_port)
        assert await call_operator(leader.backend, write) == first_attempt, "a retry is sealed with the new key"
        with pytest.raises(PkiError):
            await join(address, join_token, "new")
        join_token = parse_token((await dc.put("/v1/operator/join-token", {"Role": "server"}))["Token"])
        ring = KeyRing((await join(address, join_token, "new")).reply.cluster_key)
        assert list(ring.keys) == [leader.keys.state.active, key_id(old)]

        assert await lictor(dc, "operator keys retire") == 0
        assert f"Retired: {key_id(old)}" in capsys.readouterr().out
        assert TlsFiles(dc.config.tls_dir).cluster_key.read_bytes() == ring.active
        assert await lictor(dc, "operator keys list -json") == 0
        status = json.loads(capsys.readouterr().out)
        assert ([key["Servers"] for key in status["Keys"]], status["Unreadable"]) == ([list(dc.servers)], 0)
        read = await dc.get(f"/v1/acl/token/{token['AccessorID']}", node="client-1")
        assert read["SecretID"] == token["SecretID"]
        assert await lictor(dc, "ca rotate") == 0

        # A server that was set up with an old file gets the active key from the others.
        follower = next(name for name, server in dc.servers.items() if not server.replica.is_leader)
        await dc.stop(follower)
        assert await lictor(dc, "operator keys rotate", node="client-1") == 1
        assert follower in capsys.readouterr().err
        TlsFiles(dc.config.tls_dir).cluster_key.write_bytes(old)
        await dc.start(follower)
        await eventually(lambda: dc.servers[follower].certificates.ca() is not None)
        assert dc.servers[follower].keys.ring.active == ring.active


async def test_each_datacenter_rotates_its_own_key(tmp_path: Path) -> None:
    async with federation(
        tmp_path, acl=True, settings=dict.fromkeys(("dc1", "dc2"), 'primary_datacenter = "dc1"')
    ) as fed:
        primary, secondary = fed["dc1"], fed["dc2"]
        secondary.token, server = primary.token, await secondary.leader()
        token = await primary.put("/v1/acl/token", {})
        await eventually(lambda: token["AccessorID"] in server.nodes.store.tokens.rows)
        for dc in (secondary, primary):
            assert await lictor(dc, "operator keys rotate") == 0
            assert await lictor(dc, "operator keys retire") == 0
        later = await secondary.put("/v1/acl/token", {})
        for row in (token, later):
            assert (await secondary.get(f"/v1/acl/token/{row['AccessorID']}"))["SecretID"] == row["SecretID"]


async def test_a_client_agent_cannot_write_the_node_ca(tmp_path: Path) -> None:
    """A key that only decrypts, such as the one that derives from ``encrypt``, would open what it writes."""
    async with federation(tmp_path, datacenters=1, clients=1) as fed:
        backend, write = fed["dc1"].backend("client-1"), c.KVSet(NODE_CA_KEY, b"x")
        for command in (write, c.KVSet(HISTORY_PURGE_KEY, b"x"), c.Txn((c.TxnKV("set", NODE_CA_KEY, b"x"),))):
            with pytest.raises(Refused, match="servers only"):
                await backend.apply(command)
        with pytest.raises(Refused, match="servers only"):
            await write_batch(backend, "", c.Batch((c.BatchChange(write),)))
        (await backend.apply(c.KVSet("note", NODE_CA_KEY.encode()))).unwrap()


async def test_one_backup_and_the_recovery_file_replace_all_servers(tmp_path: Path, capsys: Capture) -> None:
    recovery, backups, offsite = tmp_path / "recovery.key", tmp_path / "backups", tmp_path / "offsite.snap"
    backups.mkdir()
    async with federation(tmp_path, datacenters=1, servers=3, clients=1, acl=True) as fed:
        dc = fed["dc1"]
        agent = ("snapshot agent -encrypt -interval 0", "-local-path", backups)
        assert await lictor(dc, *agent) == 1
        assert "needs a recovery file" in capsys.readouterr().err
        assert await lictor(dc, "operator keys recovery-file", recovery) == 0
        assert await lictor(dc, "operator keys recovery-file", tmp_path / "second.key") == 1
        assert not (tmp_path / "second.key").exists()
        token = await store_secrets(dc)
        await dc.put("/v1/kv/key", b"before the rotation")
        assert await lictor(dc, "snapshot save -encrypt", tmp_path / "old.snap") == 0
        for command in ("operator keys rotate", "operator keys retire"):
            assert await lictor(dc, command) == 0
        await dc.put("/v1/kv/key", b"saved")

        assert await lictor(dc, *agent, "-then", f"{sys.executable} -c exit(3)") == 1
        assert (await dc.get("/v1/snapshot/status"))["LastBackup"] is None
        await eventually(lambda: FAILURE_KEY in dc.servers["server-1"].nodes.store.kv.rows)
        assert (await dc.get("/v1/snapshot/status"))["FailedUpload"]["Node"] == "server-1"
        assert await lictor(dc, *agent, "-then", f"cp {{}} {offsite}", node="client-1") == 0
        await eventually(lambda: "_lictor/internal/last-backup" in dc.servers["server-1"].nodes.store.kv.rows)
        assert "the last backup succeeded" in (await dc.get("/v1/mesh/status"))["Notes"][0]
        assert "lictor_backup_age_seconds" in (await dc.request("GET", "/v1/agent/metrics?format=prometheus")).text
        assert await asyncio.to_thread(main, ["snapshot", "inspect", str(offsite)]) == 1
        assert "is encrypted: add -recovery-file" in capsys.readouterr().err
        roots = await dc.get("/v1/connect/ca/roots")

        names, files = list(dc.servers), TlsFiles(dc.config.tls_dir)
        await dc.stop(*names)
        shutil.rmtree(backups)
        for name in names:
            shutil.rmtree(dc.config.node(name).data_dir)
        for path in files.directory.iterdir():
            if not path.name.startswith("client-1"):
                path.unlink()

        extract = ["snapshot", "keys", "-recovery-file", recovery, "-dir", files.directory]
        assert await asyncio.to_thread(main, [*map(str, (*extract, "-save-token", tmp_path / "saved", offsite))]) == 0
        assert (tmp_path / "saved").read_text().strip() == dc.token
        for name in names:
            issue_node_cert(files.directory, name, "server", "dc1")
        await dc.start(*names)
        assert await lictor(dc, "snapshot restore -foreign", "-recovery-file", recovery, offsite) == 0

        # The client agent kept running, and its certificate is still valid.
        assert await lictor(dc, "kv get -consistent", "key", node="client-1") == 0
        assert capsys.readouterr().out.endswith("saved\n")
        assert await dc.get("/v1/connect/ca/roots") == roots
        assert (await dc.get(f"/v1/acl/token/{token['AccessorID']}"))["SecretID"] == token["SecretID"]
        assert (await dc.get("/v1/operator/keys"))["Unreadable"] == 0
        assert await lictor(dc, "ca rotate") == 0

        # The same file opens a backup whose key is retired.
        assert await lictor(dc, "snapshot restore", "-recovery-file", recovery, tmp_path / "old.snap") == 0
        assert (await dc.request("GET", "/v1/kv/key?raw")).body == b"before the rotation"
        assert await lictor(dc, "operator keys retire") == 0
        assert [(key["Active"], key["Secrets"] > 8) for key in (await dc.get("/v1/operator/keys"))["Keys"]] == [
            (True, True)
        ]


async def test_secure_keeps_existing_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.server.hosts.install.QUIET_TTLS", 1.2)
    fast = '[liveness]\nheartbeat = "100ms"\nnode_ttl = "1s"'
    async with federation(tmp_path, settings={"dc2": fast}) as fed:
        other, dc = await fed["dc1"].leader(), fed["dc2"]
        server = await dc.leader()
        old_ca = server.certificates.trusted_pem()
        local = server.federation.local
        force_setattr(local, "shared_key", shared_key(local))  # as if it derived from `encrypt`
        assert await lictor(dc, "secure", "-recovery-file", tmp_path / "recovery.key") == 0
        assert old_ca not in server.certificates.trusted_pem()
        for joining, target in ((server, other), (other, server)):
            with pytest.raises(Refused, match="does not federate by `encrypt`"):
                await joining.federation.join(JoinWan(target.node.rpc_endpoint))
        await fed.partition("dc2")  # so that the link needs new connections
        await fed.heal()
        await fed["dc1"].put("/v1/kv/key?dc=dc2", b"value")
        assert await server.federation._joins._join_all([other.node.rpc_endpoint]) == (False, ""), "no warning"


async def test_the_first_backup_has_the_node_ca_and_the_join_key_that_protects_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.server.duties.periodic.REPORT_INTERVAL_S", 3600.0)  # no round has stored the CA yet
    recovery, backup, extracted = tmp_path / "recovery.key", tmp_path / "backup.snap", TlsFiles(tmp_path / "new")
    async with federation(tmp_path, datacenters=0) as fed:
        dc = fed.add("dc1")
        files = TlsFiles(dc.config.tls_dir)
        write_private(files.join_key, b"j" * 32)
        await dc.start()
        assert await lictor(dc, "operator keys recovery-file", recovery) == 0
        assert await lictor(dc, "snapshot save", backup) == 0
    assert main(["snapshot", "keys", f"-recovery-file={recovery}", f"-dir={extracted.directory}", str(backup)]) == 0
    for name in ("join.key", "cluster.key", "ca.pem", "ca-key.pem"):
        assert (extracted.directory / name).read_bytes() == (files.directory / name).read_bytes()


async def test_a_damaged_ca_key_does_not_prevent_a_recovery_file(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=0) as fed:
        dc = fed.add("dc1")
        write_private(TlsFiles(dc.config.tls_dir).ca_key, b"damaged")
        await dc.start()
        assert await lictor(dc, "operator keys recovery-file", tmp_path / "recovery.key") == 0
        assert (await dc.leader()).keys.state.recovery_key

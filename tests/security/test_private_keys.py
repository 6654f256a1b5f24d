"""Servers keep private keys and unusable certificates out of the log, and repair what older releases stored."""

import textwrap
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import dsa, ec, rsa

from node.backend.protocol.operator_rpcs import SealKey
from node.backend.selection.gateways import entries_of
from node.errors import Refused
from node.security.ca.key_ring import KeyRing
from node.security.tls.served_certificates import key_problem
from node.server.acl_management.batch_writes import write_batch
from node.server.backend.gateway_keys import GatewayKeys
from node.server.backend.key_admission import KeyAdmission
from node.server.backend.token_secrets import TokenSecrets
from node.server.keys.key_repair import KeyRepair
from raftstate.model.rows.exposed_key import ExposedKey
from raftstate.model.rows.intention import Intention
from raftstate.state import commands as c
from tests.support.api.local_backend import LocalBackend
from tests.support.api.server_parts import unchanged
from tests.support.diagnosis.evidence import diagnose
from tests.support.nodes.cluster import cluster
from tests.support.promises import eventually
from tests.support.trust.key_pairs import Pair

INLINE = "inline-certificate"
HMAC = "c2VjcmV0LW9mLXRoZS1hY2NvdW50"
DAMAGED = "-----BEGIN CERTIFICATE-----\nbm8gY2VydGlmaWNhdGU=\n-----END CERTIFICATE-----\n"


def acme(**more: Any) -> c.SetConfigEntry:
    return c.SetConfigEntry("acme-certificate", "site", {"Hosts": ["shop.example"], "TermsAgreed": True, **more})


def all_bytes(directory: Path) -> bytes:
    return b"".join(path.read_bytes() for path in directory.rglob("*") if path.is_file())


async def test_a_key_that_an_agent_has_not_sealed_never_reaches_the_disk(tmp_path: Path) -> None:
    pair = Pair()
    in_meta = c.SetConfigEntry("service-defaults", "web", {"meta": {"note": pair.key}})
    async with cluster(tmp_path, servers=1, clients=1) as running:
        await running.leader()
        backend = running.clients["client-1"].backend
        for accepted in (
            c.SetConfigEntry(INLINE, "site", {"certificate": pair.combined, "private_key": pair.combined}),
            c.SetConfigEntry(INLINE, "other", {"Certificate": pair.combined}),
            acme(DirectoryCACert=pair.combined, ExternalAccount={"KeyID": "id", "hmac_key": HMAC}),
        ):
            (await backend.apply(accepted)).unwrap()
        for rejected, reason in (
            (in_meta, "has a private"),
            (c.SetConfigEntry("misspelt", "web", {"Key": pair.key}), "has a private"),
            (c.SetConfigEntry(INLINE, "site", {"Key": pair.key}), "unknown field"),
            (c.UpsertIntention(Intention("a", "b", "id", pair.key, action="allow")), "has a private"),
            (c.SetConfigEntry(INLINE, "site", {"Certificate": Pair().certificate}), "not the key of Certificate"),
            (acme(DirectoryCACert=DAMAGED), "DirectoryCACert: has a damaged certificate"),
        ):
            with pytest.raises(Refused, match=reason):
                (await backend.apply(rejected)).unwrap()
        with pytest.raises(Refused, match="has a private"):
            await write_batch(backend, "", c.Batch((c.BatchChange(in_meta),)))
    stored = all_bytes(tmp_path)
    assert pair.certificate.encode() in stored
    assert pair.secret.encode() not in stored
    assert HMAC.encode() not in stored


async def test_running_servers_repair_an_entry_once(tmp_path: Path) -> None:
    pair = Pair()
    async with cluster(tmp_path, servers=3) as running:
        leader = await running.leader()
        entry = {"Certificate": pair.combined, "PrivateKey": pair.key}
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(KeyAdmission, "admit", staticmethod(unchanged))  # as on an older leader
            (await leader.backend.apply(c.SetConfigEntry(INLINE, "site", entry))).unwrap()
        await eventually(lambda: not leader.nodes.store.config_entries.sanitized)
        assert pair.secret not in str(leader.nodes.store.config_entries.rows)
        assert len((await leader.backend.query("config.exposed_keys")).value) == 1


async def test_the_search_for_keys_in_a_large_batch_lets_others_run() -> None:
    changes = (c.BatchChange(c.SetConfigEntry("service-defaults", f"s{number}", {})) for number in range(500))
    state = Upgraded()
    admission = KeyAdmission(lambda: state.backend.machine.store, state.keys).admit(c.Batch(tuple(changes)))
    assert len(list(admission.__await__())) == 5


class Upgraded:
    """A state that an older release wrote, without any admission."""

    def __init__(self) -> None:
        self.backend = LocalBackend()
        self.keys = GatewayKeys(lambda: self.backend.machine.store, TokenSecrets(KeyRing(bytes(32))))
        self.repair = KeyRepair(lambda: self.backend.machine.store, self.backend.apply, self.keys).repair

    async def write(self, command: c.Command) -> None:
        (await self.backend.apply(command)).unwrap()

    async def certificate(self, name: str, pair: Pair, certificate: str = "") -> None:
        entry = {
            "Certificate": certificate or pair.certificate,
            "PrivateKey": self.keys.encrypt(INLINE, name, pair.key),
        }
        await self.write(c.SetConfigEntry(INLINE, name, entry))

    async def advice(self) -> list[str]:
        exposed = (await self.backend.query("config.exposed_keys")).decode(list[ExposedKey])
        return [item.text for item in diagnose(exposed_keys=exposed, entries=await entries_of(self.backend)).problems]

    def snapshot(self) -> bytes:
        with self.backend.machine.snapshot() as chunks:
            return b"".join(chunks)


async def test_a_stored_key_is_hidden_repaired_and_reported_until_it_is_replaced() -> None:
    state, pair = Upgraded(), Pair()
    await state.certificate("site", pair, pair.combined)
    assert pair.secret.encode() in state.snapshot()
    assert pair.secret not in str((await state.backend.query("config.list")).value)
    assert await state.repair()
    assert pair.secret.encode() not in state.snapshot()
    assert ["'site'" in text for text in await state.advice()] == [True]

    await state.write(c.DeleteConfigEntry(INLINE, "site"))
    await state.certificate("renewed", Pair(pair.private))
    assert ["'renewed'" in text for text in await state.advice()] == [True]
    await state.certificate("renewed", Pair())
    assert not await state.advice()


async def test_keys_in_other_fields_are_repaired_too() -> None:
    state, pair = Upgraded(), Pair()
    await state.write(c.SetConfigEntry("service-defaults", "web", {"Meta": {"note": pair.key}}))
    await state.write(c.UpsertIntention(Intention("a", "b", "id", pair.key, action="allow")))
    await state.write(acme(ExternalAccount={"KeyID": "id", "HMACKey": HMAC}))
    assert await state.repair()
    store = state.backend.machine.store
    assert pair.secret not in str((store.config_entries.rows, store.intentions.rows))
    assert HMAC.encode() not in state.snapshot()
    assert len(await state.advice()) == 3
    assert any("intention 'a => b (id)'" in text for text in await state.advice())
    await state.write(c.SetConfigEntry("service-defaults", "web", {}))
    assert len(await state.advice()) == 2


async def test_an_indented_certificate_is_repaired_without_advice() -> None:
    state, pair = Upgraded(), Pair()
    await state.certificate("site", pair, textwrap.indent(pair.certificate, "  "))
    assert await state.repair()
    assert pair.certificate.encode() in state.snapshot()
    assert not await state.advice()


async def test_an_unchanged_certificate_is_not_validated_again() -> None:
    state, weak = Upgraded(), Pair(rsa.generate_private_key(65537, 1024))
    await state.certificate("site", weak)
    assert await state.keys.seal(SealKey("site", weak.certificate, weak.key))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:DSA is deprecated")
def test_certificates_that_a_gateway_cannot_serve_are_reported() -> None:
    pair = Pair()
    assert key_problem(textwrap.indent(pair.certificate, "\t"), "\ufeff" + pair.combined.replace("\n", "\r\n")) == ""
    assert "Certificate cannot be read" in key_problem(pair.certificate + DAMAGED, pair.key)
    assert "incomplete" in key_problem(pair.certificate + Pair().certificate[:100], pair.key)
    assert "PrivateKey cannot be read" in key_problem(pair.certificate, pair.key[:100])
    assert "100 KiB" in key_problem(pair.certificate * (250_000 // len(pair.certificate)), pair.key)
    for private, reason in (
        (rsa.generate_private_key(65537, 1024), "too weak"),
        (ec.generate_private_key(ec.SECP256K1()), "do not support"),
        (dsa.generate_private_key(2048), "do not support"),
    ):
        unusable = Pair(private)
        assert reason in key_problem(unusable.certificate, unusable.key)


def test_status_names_a_certificate_that_does_not_exist() -> None:
    listener = {"Name": "web", "Port": 443, "TLS": {"Certificates": [{"Kind": INLINE, "Name": "site"}]}}
    entries = {("api-gateway", "edge"): {"Listeners": [listener]}}
    (problem,) = diagnose(entries=entries, exposed_keys=()).problems
    assert problem.text == "api-gateway 'edge' refers to inline-certificate 'site', which does not exist"
    assert not diagnose(entries={**entries, (INLINE, "site"): {}}, exposed_keys=()).problems

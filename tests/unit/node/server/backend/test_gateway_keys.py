"""Gateway certificate keys are encrypted in the state, survive later writes, and are decrypted only for the gateway's
node.
"""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from node.agent.proxy_config.gateway_certificates import GatewayCertificates
from node.agent.proxy_config.ingress_gateway import GatewayChallenges
from node.agent.proxy_config.leaf import LeafEntry
from node.api.http.writes.certificate_keys import with_sealed_keys, without_key
from node.backend.state_reads.live_views import Views, ViewSet
from node.errors import BadRequest, Refused
from node.security.ca.key_ring import KeyRing
from node.security.tls.contexts import load_cluster_key
from node.server.backend.token_secrets import TokenSecrets
from node.server.keys.acme.schedule import order_parameters
from raftstate.entries.kinds.acme_certificate import AcmeEntry
from raftstate.entries.kinds.api_gateway import CertificateRef, GatewayEntry, Listener, ListenerTls
from raftstate.entries.kinds.certificates import SEALED
from raftstate.model.proxy.sidecar import ClientValidation, ListenerCertificate
from raftstate.model.rows.acme import AcmeCertificate, AcmeChallenge, certificate_key_name
from raftstate.model.rows.catalog import Node, ServiceInstance
from raftstate.model.values.listener_name import ACME_LISTENER
from raftstate.state.commands import CatalogRegister, SetAcmeCertificate, SetConfigEntry
from tests.support.nodes.cluster import cluster
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.trust.certs import TestCA

REF = {"Kind": "inline-certificate", "Name": "site"}
GATEWAY = {"Listeners": [{"Name": "web", "Port": 8443, "Protocol": "http", "TLS": {"Certificates": [REF]}}]}
LISTENER = Listener("web", 8443, tls=ListenerTls((CertificateRef(kind=REF["Kind"], name=REF["Name"]),)))


async def write(backend: Any, entry: dict[str, Any], kind: str = "inline-certificate", name: str = "site") -> Any:
    command = await with_sealed_keys(backend, SetConfigEntry(kind=kind, name=name, entry=entry))
    return (await backend.apply(command)).unwrap()


async def test_a_key_is_encrypted_stored_and_decrypted_for_its_gateway(tmp_path: Path) -> None:
    leaf = TestCA().leaf("site")
    async with cluster(tmp_path, servers=1, clients=2) as running:
        leader = await running.leader()
        one, other = (running.clients[name].backend for name in ("client-1", "client-2"))
        await write(one, GATEWAY, "api-gateway", "edge")
        with pytest.raises(BadRequest, match="no key is stored"):
            await write(one, {"Certificate": leaf.cert_pem})
        with pytest.raises(BadRequest, match="not the key of Certificate"):
            await write(one, {"Certificate": leaf.cert_pem, "PrivateKey": TestCA().leaf("x").private_key_pem})
        await write(one, {"Certificate": leaf.cert_pem, "PrivateKey": leaf.private_key_pem})
        stored = leader.nodes.store.config_entries.rows["inline-certificate", "site"].entry
        assert stored["PrivateKey"].startswith(SEALED)
        assert "PrivateKey" not in without_key(stored)
        await write(one, without_key({**stored, "Meta": {"a": "b"}}))
        later = leader.nodes.store.config_entries.rows["inline-certificate", "site"].entry
        assert (later["PrivateKey"], later["Meta"]) == (stored["PrivateKey"], {"a": "b"})
        with pytest.raises(BadRequest, match="not the key of Certificate"):
            await write(one, {"Certificate": TestCA().leaf("site").cert_pem})
        with pytest.raises(BadRequest, match="stored by another cluster"):
            await write(one, {"Certificate": leaf.cert_pem, "PrivateKey": f"{SEALED}bm9uZQ=="})

        gateway = ServiceInstance(node="client-1", id="edge", service="edge", kind="api-gateway")
        node = Node(node="client-1", address="127.0.0.1")
        (await one.apply(CatalogRegister(node, gateway))).unwrap()
        changed = asyncio.Event()
        views = Views(one)
        held = ViewSet(views, changed.set)
        certificates = GatewayCertificates(
            "edge", "client-1", views.call_operator, held, changed.set, LeafEntry("edge", "edge")
        )
        async with asyncio.timeout(PATIENCE_S):
            while (found := certificates.for_listener(LISTENER)) is None:
                changed.clear()
                await changed.wait()
        assert found == (ListenerCertificate(leaf.cert_pem, leaf.private_key_pem),)
        await certificates.close()
        held.release_all()
        await views.close()
        with pytest.raises(Refused, match="no gateway 'edge' on client-2"):
            await other.operator("certificate.open", {"gateway": "edge", "node": "client-1"})


async def test_gateways_serve_the_certificates_that_the_leader_ordered(tmp_path: Path) -> None:
    """With the key that belongs to it, also after a renewal."""
    ref = {"Kind": "acme-certificate", "Name": "site"}
    nobody = f"https://127.0.0.1:{free_ports(1)[0]}/dir"
    entry = {"Hosts": ["site.example"], "TermsAgreed": True, "Directory": nobody}
    held_long = {
        "order_parameters": order_parameters(msgspec.convert(entry, AcmeEntry)),
        "renew_at": "2999-01-01T00:00:00Z",
    }
    listener = Listener("web", 8443, tls=ListenerTls((CertificateRef(kind=ref["Kind"], name=ref["Name"]),)))
    async with cluster(tmp_path, servers=1, clients=1) as running:
        leader, one = await running.leader(), running.clients["client-1"].backend
        web = {"Name": "web", "Port": 8443, "Protocol": "http", "TLS": {"Certificates": [ref]}}
        await write(one, entry, "acme-certificate")
        gateway = ServiceInstance(node="client-1", id="edge", service="edge", kind="api-gateway")
        (await one.apply(CatalogRegister(Node(node="client-1", address="127.0.0.1"), gateway))).unwrap()
        secrets = TokenSecrets(KeyRing(load_cluster_key(leader.core.storage.files.cluster_key)))
        changed = asyncio.Event()
        views = Views(one)
        held = ViewSet(views, changed.set)
        certificates = GatewayCertificates(
            "edge", "client-1", views.call_operator, held, changed.set, LeafEntry("edge", "edge")
        )
        challenges = GatewayChallenges(held)
        for number in range(2):
            leaf, asked = TestCA().leaf("site"), AcmeChallenge("site.example", f"t{number}", "answer")
            sealed = secrets.seal(certificate_key_name("site"), leaf.private_key_pem)
            row = AcmeCertificate("site", leaf.cert_pem, sealed, challenges=(asked,), **held_long)
            await leader.duties.write(SetAcmeCertificate(row))
            await write(one, {"Listeners": [web]}, "api-gateway", "edge")  # nothing is ordered any more
            wanted = ((ListenerCertificate(leaf.cert_pem, leaf.private_key_pem),), (asked,))
            async with asyncio.timeout(PATIENCE_S):
                while (certificates.for_listener(listener), challenges.pending()) != wanted:
                    changed.clear()
                    await changed.wait()
        assert listener.tls is not None
        asking = replace(listener, tls=replace(listener.tls, client_validation=ClientValidation("PEM")))
        form = GatewayEntry(listeners=(asking,))
        async with asyncio.timeout(PATIENCE_S):
            while len(challenges.listeners_of(form)) == 1:
                changed.clear()
                await changed.wait()
        assert challenges.listeners_of(form)[1] == Listener(ACME_LISTENER, 80)
        plain = GatewayEntry(listeners=(asking, Listener("plain", 8080)))
        assert challenges.listeners_of(plain) == plain.listeners, "it answers there"
        await certificates.close()
        held.release_all()
        await views.close()

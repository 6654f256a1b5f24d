"""Hosts join with certificates that the real Consul has issued, with ``auto_encrypt``, or on a trusted network."""

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.main import main
from node.backend.rpc.join import join
from node.config.trusted_network import VARIABLE
from node.errors import PkiError
from node.security.ca.key_ring import KeyRing
from node.security.join_port.secret import SharedSecret
from node.security.tls.certificates import certificate_pem
from node.security.tls.join_tokens import create_token, parse_token
from node.security.tls.node_ca import NeedsJoinKey, NodeCa
from node.security.tls.shared_ca import derive_shared_ca
from raftstate.model.rows.cluster_keys import NODE_CA_KEY
from tests.support.nodes.released import released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.shared_secret import KEYS, accepts_writes, agent, has_members

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
needs_consul = pytest.mark.skipif(not CONSUL, reason="CONSUL_PROGRAM names no program")
pytestmark = [pytest.mark.slow, pytest.mark.external]

MANAGEMENT = "5a0e7f1c-3d2b-4c8e-9f61-7b4a2d9c0e13"
WAIT_S = 2 * PATIENCE_S


class Hosts:
    """Agents on loopback that all have the same ``retry_join``, which names the first two."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.running = directory, dict[str, ExitStack]()
        self._free = free_ports(24)
        self.ports = {name: self._take() for name in ("a", "b")}

    def _take(self) -> dict[str, int]:
        return {name: self._free.pop() for name in ("http", "server", "serf_lan")}

    def start(self, name: str, config: dict[str, Any], **variables: str) -> None:
        ports = self.ports[name] = self.ports.get(name) or self._take()
        known = [f"127.0.0.1:{self.ports[first]['serf_lan']}" for first in "ab"]
        file = self.directory / f"{name}.json"
        file.write_text(json.dumps({"node_name": name, "ports": ports, "retry_join": known} | config))
        self.running[name] = ExitStack()
        self.running[name].enter_context(agent(self.directory / name, f"-config-file={file}", **variables))

    def api(self, name: str, token: str = "") -> Api:
        return Api(f"127.0.0.1:{self.ports[name]['http']}", token=token, wait_s=WAIT_S)

    def wait_for_log(self, name: str, text: str) -> None:
        log = self.directory / f"{name}.log"
        wait_until(lambda: text in log.read_text(), WAIT_S, explain=log.read_text)

    def wait_for_members(self, *names: str, token: str = "") -> None:
        logs = lambda: "\n".join(log.read_text() for log in self.directory.glob("*.log"))  # noqa: E731
        wait_until(lambda: has_members(self.api(names[-1], token), *names), WAIT_S, explain=logs)

    def tls(self, role: str = "") -> dict[str, Any]:
        """Return the TLS settings of Consul's security guide, with a new certificate for this role."""
        ca = self.directory / "consul-agent-ca.pem"
        commands = [*([] if ca.exists() else [["ca", "create"]]), *([["cert", "create", f"-{role}"]] if role else [])]
        for command in commands:
            subprocess.run([CONSUL, "tls", *command], cwd=self.directory, check=True, capture_output=True)
        settings: dict[str, Any] = {"ca_file": str(ca), "verify_outgoing": True, "verify_server_hostname": True}
        if role:
            key = str(max(self.directory.glob(f"dc1-{role}-*-key.pem")))
            settings |= {"cert_file": key.replace("-key.pem", ".pem"), "key_file": key, "verify_incoming": True}
        return settings

    def give_up(self, name: str) -> None:
        """Stop an agent that is still waiting to join, which a signal ends with an error status."""
        with pytest.raises(AssertionError):
            self.running.pop(name).close()
        assert not (self.directory / name / "tls").exists()

    def close(self) -> None:
        with ExitStack() as stack:
            for running in self.running.values():
                stack.enter_context(running)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with closing(Hosts(tmp_path)) as started:
        yield started


@needs_consul
async def test_encrypt_and_a_client_certificate_admit_no_server(hosts: Hosts) -> None:
    secret, server = SharedSecret(KEYS[0]), {"server": True, "bootstrap_expect": 3, "encrypt": KEYS[0]}
    server["auto_encrypt"] = {"allow_tls": True}
    hosts.start("0-wrong-template", server | hosts.tls("client"))  # its name would make it an initial server
    for name in "abc":
        hosts.start(name, server | hosts.tls("server"))
    hosts.start("client", {"encrypt": KEYS[0], "auto_encrypt": {"tls": True}} | hosts.tls())
    hosts.wait_for_log("0-wrong-template", "a server needs a TLS certificate")
    hosts.give_up("0-wrong-template")
    hosts.wait_for_members("a", "b", "c", "client")

    api, address = hosts.api("client"), ("127.0.0.1", hosts.ports["b"]["server"])
    tls = hosts.directory / "b" / "tls"
    assert (tls / "ca.pem").read_bytes() != certificate_pem(derive_shared_ca(secret.derive("node authority"))[0])
    with pytest.raises(NeedsJoinKey):
        NodeCa.unsealed(api.get(f"/v1/kv/{NODE_CA_KEY}?raw").body, KeyRing(secret.cluster_key))
    with pytest.raises(PkiError, match="does not recognize this join token"):
        await join(address, create_token(secret.cluster_key, "server", int(time.time()) + 60), "computed")
    token = parse_token(hosts.api("a").put("/v1/operator/join-token", {"Role": "server"}).json()["Token"])
    assert (await join(address, token, "invited")).reply.join_key == (tls / "join.key").read_bytes()

    hosts.running.pop("a").close()  # the server that generated the keys loses its disk
    shutil.rmtree(hosts.directory / "a")
    hosts.start("a", server | hosts.tls("server"))
    wait_until(lambda: accepts_writes(hosts.api("a")), WAIT_S, explain=(hosts.directory / "a.log").read_text)


@needs_consul
def test_encrypt_alone_restores_a_backup_of_a_cluster_with_certificates(hosts: Hosts) -> None:
    server = {"server": True, "bootstrap": True, "encrypt": KEYS[0]} | hosts.tls("server")
    hosts.start("a", server)
    hosts.start("client", {"encrypt": KEYS[0]} | hosts.tls("client"))
    hosts.wait_for_members("a", "client")
    api = hosts.api("a")
    api.get("/v1/agent/connect/ca/leaf/web")
    root, backup = api.get("/v1/connect/ca/roots").json()["ActiveRootID"], api.get("/v1/snapshot").body
    hosts.running.pop("a").close()
    shutil.rmtree(hosts.directory / "a")
    hosts.start("a", server)
    wait_until(lambda: accepts_writes(api), WAIT_S)
    hosts.api("a").put("/v1/snapshot?foreign=true", backup)
    assert api.get("/v1/connect/ca/roots").json()["ActiveRootID"] == root
    assert api.get("/v1/agent/connect/ca/leaf/db").json()["CertPEM"]
    wait_until(
        lambda: accepts_writes(hosts.api("client")), WAIT_S, explain=lambda: "the client agent gets a new certificate"
    )


@needs_consul
def test_certificates_and_auto_encrypt_replace_encrypt(hosts: Hosts) -> None:
    acl = {"enabled": True, "default_policy": "deny"}
    server = {"server": True, "bootstrap_expect": 2, "auto_encrypt": {"allow_tls": True}}
    for name in "ab":
        hosts.start(
            name, server | {"acl": acl | {"tokens": {"initial_management": MANAGEMENT}}} | hosts.tls("server")
        )
    hosts.start("certified", {"acl": acl} | hosts.tls("client"))
    hosts.wait_for_members("a", "b", "certified", token=MANAGEMENT)
    identity = {"NodeIdentities": [{"NodeName": "automatic", "Datacenter": "dc1"}]}
    token = hosts.api("a", MANAGEMENT).put("/v1/acl/token", identity).json()["SecretID"]
    for name in ("automatic", "other-name"):
        hosts.start(name, {"acl": acl | {"tokens": {"agent": token}}, "auto_encrypt": {"tls": True}} | hosts.tls())
    hosts.wait_for_log("other-name", "acl.tokens.agent with node:write for its name")
    hosts.give_up("other-name")
    hosts.wait_for_members("a", "b", "certified", "automatic", token=MANAGEMENT)


@pytest.mark.parametrize("allowed", [True, False])
def test_auto_encrypt_gives_a_client_agent_its_certificate_for_https(hosts: Hosts, allowed: bool) -> None:
    hosts.start("a", {"server": True, "bootstrap": True, "encrypt": KEYS[0], "auto_encrypt": {"allow_tls": allowed}})
    (port,) = free_ports(1)
    hosts.ports["b"]["https"] = port
    hosts.start("b", {"encrypt": KEYS[0], "auto_encrypt": {"tls": True, "dns_san": ["b.example"]}})
    hosts.wait_for_members("a", "b")
    if not allowed:
        hosts.wait_for_log("b", "the servers do not set auto_encrypt.allow_tls")
        return

    def names() -> list[str]:
        """Return the names in b's certificate, if the active root has signed it."""
        roots = hosts.api("a").get("/v1/connect/ca/roots").json()["Roots"]
        trust = ssl.create_default_context(cadata=next(root["RootCert"] for root in roots if root["Active"]))
        try:
            with trust.wrap_socket(socket.create_connection(("127.0.0.1", port)), server_hostname="b.example") as tls:
                certificate: Any = tls.getpeercert()
        except OSError:
            return []
        return [name for _, name in certificate["subjectAltName"]]

    wait_until(lambda: bool(names()), WAIT_S)
    assert names() == ["localhost", "127.0.0.1", "0:0:0:0:0:0:0:1", "b.example"]  # and no identity in the mesh
    assert main(["ca", "rotate", "-http-addr", hosts.api("a").address]) == 0
    wait_until(lambda: bool(names()), WAIT_S)


@needs_consul
@pytest.mark.parametrize("older", ["a", "client"])
def test_hosts_with_certificates_join_beside_the_previous_release(hosts: Hosts, older: str) -> None:
    """Either release accepts the other's proof of a certificate."""
    roles = {"a": {"server": True, "bootstrap": True}, "b": {"server": True}, "client": {}}
    for name, config in roles.items():
        tls = hosts.tls("server" if config else "client")
        hosts.start(
            name,
            config | {"encrypt": KEYS[0]} | tls,
            **({"PYTHONPATH": str(released())} if name == older else {}),
        )
    hosts.wait_for_members(*roles)
    assert (hosts.directory / "b" / "tls" / "join.key").exists()


def test_a_trusted_network_needs_no_secret(hosts: Hosts) -> None:
    for name in "ab":
        hosts.start(name, {"server": True, "bootstrap_expect": 2}, **{VARIABLE: "1"})
    hosts.start("client", {}, **{VARIABLE: "1"})
    hosts.wait_for_members("a", "b", "client")
    assert (hosts.directory / "b" / "tls" / "cluster.key").read_bytes() != SharedSecret("").cluster_key

    def warns() -> bool:
        troubles = hosts.api("a").get("/v1/mesh/status").json()["Troubles"]
        return any(re.match(f"{VARIABLE} is set on a, b.* client:", item["Text"]) for item in troubles)

    wait_until(warns, WAIT_S)


@needs_consul
def test_xds_leaves_its_loopback_address_only_with_tls_and_acls(hosts: Hosts) -> None:
    grpc, grpc_tls = free_ports(2)
    hosts.ports["a"] |= {"grpc": grpc, "grpc_tls": grpc_tls}
    tls, addresses = hosts.tls("server"), {"grpc": "0.0.0.0", "grpc_tls": "0.0.0.0"}
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MANAGEMENT}}
    hosts.start("a", {"server": True, "bootstrap": True, "acl": acl, "addresses": addresses} | tls)
    hosts.wait_for_log("a", "ready: node=a")
    context = ssl.create_default_context(cafile=tls["ca_file"])
    context.verify_flags = ssl.VERIFY_DEFAULT  # Consul's certificates do not pass the strict checks
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection(("127.0.0.2", grpc_tls)) as plain,
        context.wrap_socket(plain, server_hostname="server.dc1.consul") as connection,
    ):
        assert connection.selected_alpn_protocol() == "h2"
    socket.create_connection(("127.0.0.1", grpc)).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.2", grpc))

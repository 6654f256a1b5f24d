"""However a cluster was started, it comes back after its servers have lost all disks, and its client agent follows.

Each test keeps only the configuration, the backup, and what `lictor snapshot save` has asked for.
"""

import json
import os
import shutil
import subprocess
from contextlib import closing, suppress
from functools import partial

import pytest

from cli.api.client import Api
from cli.errors import UserFacingError
from node.config.toml_text import toml_of
from node.config.trusted_network import VARIABLE
from node.host.installation import LICTOR
from node.security.tls import certificates
from tests.support.nodes.agent_process import AgentProcess
from tests.support.nodes.released import V0_5, released
from tests.support.nodes.set_up_hosts import SetUpHost, set_up_hosts
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.shared_secret import KEYS

pytestmark = pytest.mark.slow

SERVERS = ("a", "b")
NODES = (*SERVERS, "client")
RECOVERY_FILE = "lictor-recovery.key"
ENCRYPT = {"encrypt": KEYS[0]}


class Agents:
    """Agents that are started by hand. Each has a directory, which stands for its disk."""

    def __init__(self, home):
        self.home = home
        self.processes = {}
        self.variables = {}
        self.ports = {name: dict(zip(("http", "server", "serf_lan"), free_ports(3), strict=True)) for name in NODES}

    def api(self, name):
        return Api(f"127.0.0.1:{self.ports[name]['http']}", wait_s=PATIENCE_S)

    def lictor(self, command):
        environment = os.environ | {"LICTOR_HTTP_ADDR": self.api("a").address}
        done = subprocess.run(
            [*LICTOR, *command.split()], cwd=self.home, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def start(self, names=NODES):
        for name in names:
            flags = "-config", self.write_config(name), "-node", name
            agent = AgentProcess(self.home / f"{name}.log", *flags, cwd=self.home, env=os.environ | self.variables)
            self.processes[name] = agent.process
        for name in names:
            succeeds(self, lambda name=name: self.api(name).get("/v1/agent/connect/ca/leaf/started"))

    def kill(self, name):
        with self.processes.pop(name) as process:
            process.kill()

    def lose_disks(self):
        for name in SERVERS:
            self.kill(name)
            shutil.rmtree(self.home / name)

    def extract_keys(self):
        for name in SERVERS:
            self.lictor(f"snapshot keys -recovery-file {RECOVERY_FILE} -dir {name}/tls backup.snap")

    def rebuild(self):
        self.start(SERVERS)
        flags = f"-recovery-file {RECOVERY_FILE}" if (self.home / RECOVERY_FILE).exists() else ""
        self.lictor(f"snapshot restore -foreign {flags} backup.snap")

    def close(self):
        for name in list(self.processes):
            self.kill(name)


class ConsulFiles(Agents):
    def __init__(self, home, *, settings=(), certified=(), variables=(), extracts_keys=False):
        super().__init__(home)
        self.variables = dict(variables)
        self.extracts_keys = extracts_keys
        self.settings = {name: dict(settings) for name in NODES}
        ca = certificates.create_node_ca(home / "certificates")
        for name in certified:
            subject = "server.dc1.consul" if name in SERVERS else "client.dc1.consul"
            certificate, key = certificates.issue_named_cert(ca.ca, ca.ca_key, subject, [subject], 1)
            cert_file, key_file = certificates.write_pair(ca, name, key, certificate)
            self.settings[name] |= {"ca_file": str(ca.ca), "cert_file": str(cert_file), "key_file": str(key_file)}
            self.settings[name] |= {"verify_outgoing": True, "verify_server_hostname": True}

    def write_config(self, name):
        config = {"data_dir": name, "bind_addr": "127.0.0.1", "ports": self.ports[name] | {"dns": -1}}
        config["retry_join"] = [f"127.0.0.1:{self.ports[server]['serf_lan']}" for server in SERVERS]
        if name in SERVERS:
            config |= {"server": True, "bootstrap_expect": len(SERVERS)}
        (self.home / f"{name}.json").write_text(json.dumps(config | self.settings[name]))
        return f"{name}.json"

    def rebuild(self):
        if self.extracts_keys:
            self.extract_keys()
        super().rebuild()


class ClusterToml(Agents):
    def __init__(self, home):
        super().__init__(home)
        first = home / "a" / "tls"
        certificates.create_node_ca(first)
        certificates.create_cluster_key(first)
        for name in NODES:
            certificates.issue_node_cert(first, name, "server" if name in SERVERS else "client", "dc1")
        for name in NODES[1:]:
            shutil.copytree(first, home / name / "tls")

    def write_config(self, name):
        nodes = {
            node: {"role": "client", "http_port": self.ports[node]["http"], "dns_port": 0, "grpc_port": 0}
            for node in NODES
        }
        for server in SERVERS:
            nodes[server] |= {"role": "server", "rpc_port": self.ports[server]["server"]}
        (self.home / f"{name}.toml").write_text(toml_of({"cluster": {"data_dir": name}, "nodes": nodes}))
        return f"{name}.toml"

    def rebuild(self):
        self.extract_keys()
        for name in SERVERS:
            self.lictor(f"tls cert create -dir {name}/tls -node {name} -role server")
        super().rebuild()


class Setup:
    def __init__(self, home):
        self.home = home
        self.hosts = {name: SetUpHost(home / name) for name in NODES}
        self.first = self.hosts["a"]

    def api(self, name):
        return self.hosts[name].api(self.first.token("management"))

    def lictor(self, command):
        return self.first.shell(f"lictor {command}")

    def join(self, name, role):
        self.lictor(f"join-token create -role {role} >join.token")
        self.hosts[name].join(self.first.home / "join.token", server=role == "server")

    def start(self):
        self.first.set_up_server()
        self.join("b", "server")
        self.join("client", "client")
        for accessor_id in self.api("a").get("/v1/operator/host-tokens").json():
            token = self.api("a").get(f"/v1/acl/token/{accessor_id}").json()
            self.api("a").put(f"/v1/acl/token/{accessor_id}", token | {"Description": "edited"})

    def lose_disks(self):
        for name in SERVERS:
            self.hosts[name].stop()
            shutil.rmtree(self.hosts[name].directory)

    def rebuild(self):
        self.first.set_up_server(f"-restore <(cat backup.snap) -recovery-file <(cat {RECOVERY_FILE})")
        tokens = self.api("a").get("/v1/acl/tokens").json()
        kept = [row["SecretID"] for row in tokens if row["Description"] == "edited"]
        assert kept == [self.hosts["client"].token("dns")], "the lost servers' tokens are deleted"
        self.join("b", "server")

    def close(self):
        for host in self.hosts.values():
            host.stop()


def succeeds(site, call):
    def attempt():
        with suppress(UserFacingError):
            return bool(call())
        return False

    wait_until(
        attempt, 3 * PATIENCE_S, explain=lambda: "\n".join(log.read_text() for log in site.home.glob("**/*.log"))
    )


WAYS = {
    "setup": (Setup, "Note"),
    "cluster.toml": (ClusterToml, "Warning"),
    "encrypt": (partial(ConsulFiles, settings=ENCRYPT), ""),
    "encrypt, and TLS on the servers": (partial(ConsulFiles, settings=ENCRYPT, certified=SERVERS), ""),
    "TLS": (partial(ConsulFiles, certified=NODES), "Warning"),
    "TLS, with extracted keys": (partial(ConsulFiles, certified=NODES, extracts_keys=True), "Warning"),
    "trusted network": (partial(ConsulFiles, variables={VARIABLE: "1"}), "Warning"),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_cluster_is_restored_after_losing_all_disks(way, tmp_path):
    make_site, message_kind = WAYS[way]
    with closing(make_site(tmp_path)) as site:
        site.start()
        succeeds(site, lambda: site.api("client").put("/v1/kv/order", b"kept"))
        root = site.api("a").get("/v1/connect/ca/roots").json()["ActiveRootID"]
        message = site.lictor("snapshot save backup.snap").partition("\n")[2]
        assert message.partition(":")[0] == message_kind
        if message_kind == "Warning":
            assert "lictor operator keys recovery-file" in message
            site.lictor(f"operator keys recovery-file {RECOVERY_FILE}")
            assert "you also need the recovery file" in site.lictor("snapshot save backup.snap")

        site.lose_disks()
        site.rebuild()

        client = site.api("client")
        succeeds(site, lambda: client.get("/v1/kv/order?raw&consistent").body == b"kept")
        succeeds(site, lambda: client.get("/v1/connect/ca/roots").json()["ActiveRootID"] == root)
        succeeds(site, lambda: client.get("/v1/agent/connect/ca/leaf/web"))
        succeeds(site, lambda: len(client.get("/v1/status/peers").json()) == len(SERVERS))


def test_after_lictor_secure_a_client_follows_no_server_that_has_only_encrypt(tmp_path):
    with closing(ConsulFiles(tmp_path, settings=ENCRYPT, certified=SERVERS)) as site:
        site.start()
        site.lictor(f"operator keys recovery-file {RECOVERY_FILE}")
        site.api("a").put("/v1/operator/keys/secure")
        succeeds(site, (tmp_path / "client" / "tls" / "secured").exists)
        succeeds(site, lambda: "you also need the recovery file" in site.lictor("snapshot save backup.snap"))
        site.lose_disks()
        site.start(SERVERS)
        succeeds(site, lambda: "cannot verify the new servers" in (tmp_path / "client.log").read_text())
        assert {row["Node"] for row in site.api("a").get("/v1/catalog/nodes").json()} <= set(SERVERS)


def test_the_first_server_of_0_5_0_keeps_its_edited_token_after_an_upgrade(tmp_path):
    with set_up_hosts(tmp_path, "first") as (host,):
        flags = f"{host.flags} -bind 127.0.0.1 -rpc-port {host.rpc_port}"
        old = f"PYTHONPATH={released(V0_5)} lictor"
        host.shell(f"{old} setup server {flags}")
        api = host.api(host.token("management"))
        assert api.get("/v1/agent/self").json()["Member"]["Tags"]["lictor"] == "0.5.0"
        accessor_id = api.get("/v1/acl/token/self").json()["AccessorID"]
        host.shell(f"{old} acl token update -accessor-id {accessor_id} -description edited; {old} snapshot save old")
        host.stop()
        host.set_up_server()
        host.shell("lictor snapshot restore old")
        assert api.get("/v1/operator/host-tokens").json()[accessor_id] == "first"


def test_a_host_rejoins_servers_that_have_another_node_ca(tmp_path):
    with set_up_hosts(tmp_path, "server", "web") as (server, web):
        for flags in ("", "-rejoin"):
            server.set_up_server()
            server.shell("lictor join-token create | cut -d@ -f1 >join.token")  # only auto-join finds the server
            search = f"-join 'exec=echo 127.0.0.1:{server.rpc_port}'"
            output = web.shell(f"lictor setup join {web.flags} {flags} {search} -token-file {server.home}/join.token")
            assert "web is running as a client agent" in output
            server.stop()
            shutil.rmtree(server.directory)


def test_status_fails_until_a_host_that_has_lost_its_tokens_rejoins(tmp_path):
    with set_up_hosts(tmp_path, "server", "web") as (server, web):
        server.set_up_server()
        server.shell("lictor join-token create -services web -max-uses 2 >join.token")
        web.join(server.home / "join.token")
        add = f"lictor services add web -sidecar-port {free_ports(1)[0]}"
        web.shell(add)
        api = server.api(server.token("management"))
        for accessor_id, node in api.get("/v1/operator/host-tokens").json().items():
            if node == "web":
                api.acl.tokens.delete(accessor_id)

        def status_with(text):
            return wait_until(lambda: text in (output := server.shell("lictor status || true")) and output)

        locked_out = "the proxy of web on web gets no configuration"
        assert locked_out not in status_with("no longer receives configuration"), "one finding is enough"
        for service_id in ("web-sidecar-proxy", "web"):  # as in a cluster that has lost its data
            api.put("/v1/catalog/deregister", {"Node": "web", "ServiceID": service_id})
        status_with(locked_out)
        assert "lictor setup join -rejoin" in server.shell("lictor status -check", status=1)
        web.shell(f"lictor setup join -rejoin {web.flags} -token-file {server.home}/join.token; {add}")
        status_with("All is well")

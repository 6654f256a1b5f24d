"""A client agent with a Consul configuration moves to another cluster when its operator says so, and only then."""

import base64
import json
import os
import shutil
import signal
import socket
from contextlib import ExitStack, suppress

import pytest

from cli.api.client import Api
from cli.errors import UserFacingError
from cli.main import main
from node.security.tls import certificates
from tests.support.envoy.sidecars import echo, need_envoy
from tests.support.nodes.agent_process import LICTOR, AgentProcess
from tests.support.nodes.processes import running
from tests.support.nodes.released import PREVIOUS, command, released
from tests.support.nodes.set_up_hosts import set_up_hosts
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

MESH = {"name": "api", "port": 9001, "connect": {"sidecar_service": {}}}


def new_key():
    return base64.b64encode(os.urandom(32)).decode()


class Agent:
    """An agent with a directory and ports of its own."""

    def __init__(self, home, name, **settings):
        self.name = name
        self.directory = home / name
        self.log = home / f"{name}.log"
        self.ports = dict(zip(("http", "server", "serf_lan", "grpc"), free_ports(4), strict=True))
        self.settings = settings
        self.api = Api(f"127.0.0.1:{self.ports['http']}", wait_s=1.0)
        self.program = LICTOR
        self.process = None

    def start(self, **changes):
        self.stop()
        self.process = AgentProcess(self.log, "-config-file", str(self.configure(**changes)), program=self.program)

    def reload(self, **changes):
        self.configure(**changes)
        self.api.put("/v1/agent/reload")

    def configure(self, **changes):
        self.settings |= changes
        config = {"node_name": self.name, "data_dir": str(self.directory), "bind_addr": "127.0.0.1"}
        config |= {"ports": self.ports | {"dns": -1}, "retry_interval": "1s"}
        file = self.log.with_suffix(".json")
        file.write_text(json.dumps(config | self.settings))
        return file

    def stop(self):
        if self.process is not None:
            self.process.end(signal.SIGKILL)
        self.process = None

    def joining(self, host="127.0.0.1"):
        """Return the settings with which a client agent joins this server."""
        return {"encrypt": self.settings["encrypt"], "retry_join": [f"{host}:{self.ports['serf_lan']}"]}

    def get(self, path):
        with suppress(UserFacingError):
            return self.api.get(path).json()
        return None

    def until(self, condition):
        return wait_until(condition, 3 * PATIENCE_S, explain=self.log.read_text)

    def follows(self, server):
        """Wait until the agent has registered with this server, and saved that."""
        self.until(lambda: self.get("/v1/status/leader") == f"127.0.0.1:{server.ports['server']}")
        self.until(lambda: server.get(f"/v1/catalog/node/{self.name}"))
        self.until(lambda: self.lineage().get("join_digests"))

    def lineage(self):
        file = self.directory / "tls" / f"{self.name}-lineage.json"
        return json.loads(file.read_text()) if file.exists() else {}

    def finding(self, code):
        patient = Api(self.api.address, wait_s=PATIENCE_S)  # without servers, the status takes seconds

        def found():
            with suppress(UserFacingError):
                return [row for row in patient.get("/v1/mesh/status").json()["Troubles"] if row["Code"] == code]
            return []

        return self.until(found)[0]

    def refuses(self, server):
        server.finding("hosts-refuse-cluster")
        assert not server.get(f"/v1/catalog/node/{self.name}")


@pytest.fixture
def agents(tmp_path):
    made = []

    def make(name, **settings):
        made.append(Agent(tmp_path, name, **settings))
        return made[-1]

    yield make
    for agent in made:
        agent.stop()


@pytest.fixture
def servers(agents):
    return lambda name, **settings: agents(
        name, **{"server": True, "bootstrap_expect": 1, "encrypt": new_key(), "services": [MESH], **settings}
    )


def started_in(server, host):
    server.start()
    host.start(**server.joining())
    host.follows(server)
    host.until(lambda: host.lineage()["is_guarded"])
    return host


def leave_traces(host):
    """Register a service, and return a file in each of the agent's caches."""
    host.api.put("/v1/agent/service/register", {"Name": "shop", "Port": 80})
    files = [
        host.directory / "data" / host.name / "agent" / name / "old" / "trace" for name in ("cache", "dns-cache")
    ]
    for file in files:
        file.parent.mkdir(parents=True)
        file.touch()
    return files


@pytest.mark.parametrize("is_down_at_first", [False, True])
def test_a_host_with_both_settings_changed_leaves_its_running_cluster(agents, servers, is_down_at_first):
    staging = servers("staging")
    production = servers("production")
    host = started_in(staging, agents("host"))
    traces = leave_traces(host)
    if is_down_at_first:
        host.start(**production.joining())
        host.follows(staging)
        production.start()
    else:
        production.start()
        production.until(lambda: production.get("/v1/status/leader"))
        host.start(**production.joining())
    host.follows(production)
    host.until(lambda: production.get("/v1/catalog/service/shop"))
    assert ("starts again" in host.log.read_text()) == is_down_at_first
    assert not any(file.exists() for file in traces)
    files = [file for file in host.directory.rglob("*") if file.suffix in (".json", ".toml")]
    assert not [file for file in files if "staging" in file.read_text()]


def with_certificate(host):
    """Give a host a service certificate, as a native application would."""
    host.until(lambda: host.get("/v1/agent/connect/ca/leaf/native"))
    return host


INTENTION = {"kind": "service-intentions", "name": "other", "sources": [{"name": "*", "action": "deny"}]}
RULES = {
    "default": {"default_intention_policy": "deny"},
    "intention": {"config_entries": {"bootstrap": [INTENTION]}},
    "entry": {"config_entries": {"bootstrap": [{"kind": "service-defaults", "name": "other", "protocol": "http"}]}},
    "ACLs": {"acl": {"enabled": True, "default_policy": "allow"}},
}


@pytest.mark.parametrize("rule", RULES)
def test_a_host_with_a_certificate_from_a_cluster_with_any_rule_needs_its_tls_deleted(agents, servers, rule):
    staging = servers("staging", services=[], **RULES[rule])
    staging.start()
    host = agents("host", acl=staging.settings.get("acl", {}))
    host.start(**staging.joining())
    with_certificate(host).follows(staging)
    host.until(lambda: not host.lineage()["allows_everything"])
    traces = leave_traces(host)
    node_id = host.get("/v1/agent/self")["Config"]["NodeID"]
    production = servers("production")
    production.start()
    production.until(lambda: production.get("/v1/status/leader"))
    host.start(**production.joining(), acl={})
    host.refuses(production)
    assert not any(file.exists() for file in traces)
    for finding in (host.finding("node-refuses-cluster"), production.finding("hosts-refuse-cluster")):
        assert "last state" not in finding["Text"]
        assert finding["Remedy"].startswith("to finish the move, delete DATA_DIR/tls")

    host.stop()
    shutil.rmtree(host.directory / "tls")
    host.start()
    host.follows(production)
    assert host.until(lambda: production.get("/v1/catalog/service/shop"))[0]["ID"] != node_id


@pytest.mark.parametrize("release", [None, PREVIOUS])
def test_a_moved_host_leaves_the_hosts_that_join_later_guarded(agents, servers, release):
    host = with_certificate(started_in(servers("staging", **RULES["default"]), agents("host")))
    production = servers("production")
    production.program = command(released(release), "-m", "cli") if release else LICTOR
    production.start()
    host.start(**production.joining())
    host.finding("node-refuses-cluster")
    later = agents("later")
    later.start(**production.joining())
    later.follows(production)
    later.until(lambda: later.lineage()["is_guarded"])


def test_a_host_with_a_certificate_from_a_cluster_without_rules_moves_unaided(agents, servers):
    host = with_certificate(started_in(servers("staging"), agents("host")))
    production = servers("production")
    production.start()
    host.start(**production.joining())
    host.follows(production)


def is_served(port):
    with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection:
        connection.sendall(b"hello\n")
        with connection.makefile("rb") as lines:
            return any(line.endswith(b"hello\n") for line in lines)
    return False


def run_proxies(stack, server, host, proxy):
    """Run a caller that may call `api`, but not `db`. Return its ports for the two."""
    ports = dict(zip(("api", "db"), free_ports(2), strict=True))
    app_port = stack.enter_context(echo())
    server.api.put("/v1/connect/intentions/exact?source=web&destination=db", {"Action": "deny"})
    commands = []
    connect = ("connect", "envoy") if proxy == "envoy" else ("connect",)
    for name in ports:
        host.api.put(
            "/v1/agent/service/register", {"Name": name, "Port": app_port, "Connect": {"SidecarService": {}}}
        )
        commands.append((*connect, "-sidecar-for", name))
    if proxy == "gateway":
        listeners = [{"Port": port, "Services": [{"Name": name}]} for name, port in ports.items()]
        server.api.put("/v1/config", {"Kind": "ingress-gateway", "Name": "web", "Listeners": listeners})
        commands.append(("gateway", "-kind", "ingress", "-name", "web"))
    else:
        upstreams = [{"DestinationName": name, "LocalBindPort": port} for name, port in ports.items()]
        sidecar = {"SidecarService": {"Proxy": {"Upstreams": upstreams}}}
        host.api.put("/v1/agent/service/register", {"Name": "web", "Connect": sidecar})
        commands.append((*connect, "-sidecar-for", "web"))
    log = stack.enter_context(host.log.open("ab"))
    for words in commands:
        stack.enter_context(running([*LICTOR, *words, "-http-addr", host.api.address], stdout=log, stderr=log))
    host.until(lambda: server.get("/v1/health/connect/db?passing") and is_served(ports["api"]))
    return ports.values()


@pytest.mark.external
@pytest.mark.parametrize(
    ("proxy", "release"), [("built-in", None), ("envoy", None), ("gateway", None), ("built-in", PREVIOUS)]
)
def test_rebuilds_with_both_settings_changed_lift_no_denial(agents, servers, proxy, release):
    need_envoy()
    lost, first, second = (servers(name, services=[]) for name in ("lost", "first", "second"))
    for server in (lost, first, second):
        server.program = command(released(release), "-m", "cli") if release else LICTOR
    lost.start()
    host = agents("host")
    host.start(**lost.joining())
    host.follows(lost)
    with ExitStack() as stack:
        allowed, denied = run_proxies(stack, lost, host, proxy)
        host.until(lambda: not host.lineage()["allows_everything"])
        native_call = {"Target": "db", "ClientCertURI": host.get("/v1/agent/connect/ca/leaf/web")["ServiceURI"]}
        lost.stop()
        assert not is_served(denied)
        for rebuilt in (first, second):
            rebuilt.start()
            rebuilt.until(lambda server=rebuilt: server.get("/v1/status/leader"))
            host.start(**rebuilt.joining())
            host.finding("node-refuses-cluster")
            host.refuses(rebuilt)
            assert not rebuilt.get("/v1/catalog/node/host")
            assert is_served(allowed)
            assert not is_served(denied)
            with pytest.raises(UserFacingError):
                host.api.write("POST", "/v1/agent/connect/authorize", native_call)
        second.api.put("/v1/operator/raft/take-hosts")
        host.follows(second)
        host.until(lambda: second.get("/v1/catalog/service/db"))


def test_hosts_from_one_image_join_as_different_nodes_and_only_once(agents, servers):
    builder = started_in(servers("staging"), agents("builder"))
    builder.stop()
    production = servers("production", datacenter="eu")
    production.start()
    hosts = [agents(name, datacenter="eu") for name in ("web-1", "web-2")]
    for host in hosts:
        shutil.copytree(builder.directory, host.directory, ignore=shutil.ignore_patterns("*.sock"))
        host.start(**production.joining())
    for host in hosts:
        host.follows(production)
    assert len({row["ID"] for row in production.get("/v1/catalog/nodes")}) == 3
    hosts[0].start()
    hosts[0].follows(production)
    assert hosts[0].log.read_text().count("has joined the cluster") == 1


@pytest.mark.parametrize("change", ["encrypt", "retry_join", "both", "both, before the server has the key"])
def test_settings_with_which_a_host_has_followed_its_cluster_do_not_make_a_wipe_a_move(agents, servers, change):
    server = servers("server")
    host = agents("host")
    host.ports["server"] = server.ports["server"]
    started_in(server, host)
    before = host.lineage()
    key = server.settings["encrypt"] if change == "retry_join" else new_key()
    if change in ("encrypt", "both"):
        server.start(encrypt=key)
    host.start(**server.joining("127.0.0.1" if change == "encrypt" else "localhost") | {"encrypt": key})
    host.until(lambda: host.lineage() != before)
    server.stop()
    shutil.rmtree(server.directory)
    if change == "retry_join":
        key = new_key()  # the other setting changes too, but later
    server.start(encrypt=key)
    host.start(encrypt=key)
    host.refuses(server)


def test_a_reload_of_one_setting_does_not_make_a_wipe_a_move(agents, servers):
    server = servers("server")
    host = started_in(server, agents("host"))
    before = host.lineage()
    host.reload(**server.joining("localhost"))
    host.until(lambda: host.lineage() != before)
    server.stop()
    shutil.rmtree(server.directory)
    server.start(encrypt=new_key())
    host.start(**server.joining("localhost"))
    host.refuses(server)


@pytest.mark.parametrize("is_down_at_first", [False, True])
def test_a_reload_of_both_settings_that_leads_to_its_own_servers_does_not_make_a_wipe_a_move(
    agents, servers, is_down_at_first
):
    server = servers("server")
    host = started_in(server, agents("host"))
    before = host.lineage()
    traces = leave_traces(host)
    server.stop()
    server.configure(encrypt=new_key())
    if is_down_at_first:
        host.reload(**server.joining("localhost"))
        server.start()
    else:
        server.start()
        host.follows(server)
        host.reload(**server.joining("localhost"))
    host.until(lambda: host.lineage() != before)
    host.stop()
    server.stop()
    shutil.rmtree(server.directory)
    server.start()
    server.until(lambda: server.get("/v1/status/leader"))
    host.start()
    host.refuses(server)
    assert all(file.exists() for file in traces)


def test_a_host_moves_although_it_has_reloaded_both_settings_before_its_restart(agents, servers):
    production = servers("production")
    production.start()
    staging = servers("staging")
    host = started_in(staging, agents("host"))
    host.reload(**production.joining())
    before = host.lineage()
    staging.api.put("/v1/operator/raft/take-hosts")  # the new lineage makes the host save its file
    host.until(lambda: host.lineage() != before)
    host.start()
    host.follows(production)


def test_a_host_leaves_a_secured_cluster_with_the_tls_of_the_new_one(agents, servers, tmp_path):
    def tls(name):
        ca = certificates.create_node_ca(tmp_path / f"{name}-certificates")
        certificate, key = certificates.issue_named_cert(ca.ca, ca.ca_key, "server", ["server.dc1.consul"], 1)
        cert_file, key_file = certificates.write_pair(ca, name, key, certificate)
        client = {"ca_file": str(ca.ca), "verify_outgoing": True, "verify_server_hostname": True}
        server = {"cert_file": str(cert_file), "key_file": str(key_file), "auto_encrypt": {"allow_tls": True}}
        return client | server, client | {"auto_encrypt": {"tls": True}}

    staging_tls, staging_client = tls("staging")
    production_tls, production_client = tls("production")
    staging = servers("staging", **staging_tls)
    host = agents("host", **staging_client)
    (host.ports["https"],) = free_ports(1)
    started_in(staging, host)
    recovery_file = str(tmp_path / "recovery.key")
    assert main(["operator", "keys", "recovery-file", "-http-addr", staging.api.address, recovery_file]) == 0
    Api(staging.api.address, wait_s=PATIENCE_S).put("/v1/operator/keys/secure")
    secured = host.directory / "tls" / "secured"
    api_certificate = host.directory / "tls" / "auto-encrypt.pem"
    host.until(lambda: secured.exists() and api_certificate.exists())
    before = api_certificate.read_text()

    production = servers("production", **production_tls)
    production.start()
    host.start(**production.joining(), **production_client)
    host.follows(production)
    assert not secured.exists()
    assert host.until(api_certificate.exists)
    assert api_certificate.read_text() != before


def test_a_host_without_a_certificate_forgets_its_servers(agents, servers):
    old = servers("old")
    new = servers("new", encrypt=old.settings["encrypt"])
    new.start()
    host = started_in(old, agents("host"))
    traces = leave_traces(host)
    node_id = host.get("/v1/agent/self")["Config"]["NodeID"]
    host.stop()
    shutil.rmtree(host.directory / "tls")
    host.start(**new.joining())
    host.follows(new)
    assert host.until(lambda: new.get("/v1/catalog/service/shop"))[0]["ID"] == node_id
    assert not any(file.exists() for file in traces)


def test_a_host_that_has_lost_only_its_certificate_keeps_its_state_while_it_refuses_empty_servers(agents, servers):
    server = servers("server")
    host = started_in(server, agents("host"))
    assert main(["settings", "set", "-http-addr", server.api.address, "default_intention_policy", "deny"]) == 0
    settings = host.directory / "data" / host.name / "cluster-settings.json"
    host.until(lambda: settings.exists() and "deny" in settings.read_text())
    traces = leave_traces(host)
    host.stop()
    (host.directory / "tls" / f"{host.name}.pem").unlink()
    server.stop()
    shutil.rmtree(server.directory)
    server.start()
    host.start()
    host.refuses(server)
    assert "deny" in settings.read_text()
    assert all(file.exists() for file in traces)


def test_rejoin_fails_with_the_token_of_another_cluster_and_names_steps_that_work(tmp_path):
    with set_up_hosts(tmp_path, "staging", "production", "web") as (staging, production, web):
        for server in (staging, production):
            server.set_up_server()
            server.shell("lictor join-token create -name pool >join.token")
        web.join(staging.home / "join.token")
        rejoin = f"lictor setup join -rejoin {web.flags} -token-file"
        assert "was not used" in web.shell(f"{rejoin} {staging.home}/join.token")  # its own
        addresses = (web.directory / "join-addresses.json").read_text()

        for source in (f"{production.home}/join.token", f"- <{production.home}/join.token"):
            assert "lictor expel web" in web.shell(f"{rejoin} {source}", status=1)
        assert (web.directory / "join-addresses.json").read_text() == addresses

        staging.shell("lictor expel web; lictor join-token revoke pool")
        assert "create a new one" in web.shell(f"{rejoin} {staging.home}/join.token", status=1)
        assert not list(web.directory.glob("before-rejoin-*"))
        web.shell(f"{rejoin} {production.home}/join.token")
        assert "web" in production.shell("lictor members")


def test_rejoin_moves_one_host_to_servers_that_it_refuses_but_only_with_their_token(tmp_path):
    with set_up_hosts(tmp_path, "server", "web") as (server, web):
        server.set_up_server()
        server.shell("lictor join-token create >old.token")
        web.join(server.home / "old.token")
        server.stop()
        shutil.rmtree(server.directory / "data")
        (server.directory / "tls" / "server-members.json").unlink(missing_ok=True)
        server.set_up_server()
        wait_until(lambda: "these hosts refuse this cluster" in server.shell("lictor status || true"))

        rejoin = f"lictor setup join -rejoin {web.flags} -token-file"
        assert "does not have this host's data" in web.shell(f"{rejoin} {server.home}/old.token", status=1)
        assert not list(web.directory.glob("before-rejoin-*"))
        server.shell("lictor join-token create >new.token")
        assert "web is running" in web.shell(f"{rejoin} - <{server.home}/new.token")
        assert "web" in server.shell("lictor members")

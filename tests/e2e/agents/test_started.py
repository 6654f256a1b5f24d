"""What an agent serves at the instant at which it notifies its service manager. No test waits after that signal."""

import base64
import json
import os
import signal
import socket
import uuid
from contextlib import ExitStack

import pytest

from cli.api.client import Api
from cli.errors import Rejected
from tests.support.nodes.agent_process import AgentProcess
from tests.support.nodes.dev_agent import is_ready
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, Since, wait_until

pytestmark = pytest.mark.slow

KEY = base64.b64encode(os.urandom(32)).decode()
ROOT = str(uuid.uuid4())


class Unit:
    """An agent, as systemd runs it with ``Type=notify``."""

    def __init__(self, home, name, **settings):
        self.ports = dict(zip(("http", "server", "serf_lan"), free_ports(3), strict=True))
        self.file = home / f"{name}.json"
        self.log = home / f"{name}.log"
        self.settings = {"node_name": name, "data_dir": str(home / name), "bind_addr": "127.0.0.1", "encrypt": KEY}
        self.settings |= {"ports": self.ports | {"dns": -1}, "retry_interval": "1s", **settings}
        self.address = f"127.0.0.1:{self.ports['http']}"
        self.api = Api(self.address, wait_s=0.0, token=ROOT if "acl" in settings else "")
        self.agent = None

    def configure(self, **changes):
        self.settings |= changes
        self.file.write_text(json.dumps(self.settings))

    def start(self, **changes):
        """Return when the agent sends ``READY=1``."""
        self.stop()
        self.configure(**changes)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind("")
            manager.settimeout(PATIENCE_S)
            environment = os.environ | {"NOTIFY_SOCKET": "@" + manager.getsockname()[1:].decode()}
            self.agent = AgentProcess(self.log, "-config-file", str(self.file), env=environment)
            while b"READY=1" not in manager.recv(4096):
                pass

    def await_ready(self):
        wait_until(lambda: is_ready(self.address), explain=self.log.read_text)

    def stop(self):
        if self.agent is not None:
            self.agent.end(signal.SIGKILL)
        self.agent = None

    def get(self, path):
        return self.api.get(f"/v1/{path}").json()


@pytest.fixture
def pair(tmp_path):
    """Return a server that is ready, and a client agent that has never run."""
    with ExitStack() as stack:

        def make(server_settings=None, **client_settings):
            server = Unit(tmp_path, "server", server=True, bootstrap_expect=1, **(server_settings or {}))
            client = Unit(tmp_path, "client", retry_join=[f"127.0.0.1:{server.ports['serf_lan']}"], **client_settings)
            stack.callback(server.stop)
            stack.callback(client.stop)
            server.start()
            server.await_ready()
            return server, client

        yield make


def services(count, port):
    return [{"name": f"app{number}", "port": port, "check": {"ttl": "10m"}} for number in range(count)]


def ports_of(rows):
    return [row["Port"] for name, row in rows.items() if name.startswith("app")]


def test_a_first_join_serves_its_api_and_its_services(pair):
    server, client = pair()
    client.start(services=services(3, 81))
    assert ports_of(client.get("agent/services")) == [81] * 3
    client.await_ready()
    assert ports_of(server.get("catalog/node/client")["Services"]) == [81] * 3


def test_only_a_reload_with_a_leader_waits_for_the_catalog(pair):
    server, client = pair()
    client.start(services=services(12, 81))
    client.await_ready()
    client.configure(services=services(12, 82))
    client.api.put("/v1/agent/reload")
    assert ports_of(server.get("catalog/node/client")["Services"]) == [82] * 12

    server.stop()
    client.start(services=services(13, 83), checks=[{"name": "disk", "ttl": "10m"}])
    assert ports_of(client.get("agent/services")) == [83] * 13
    assert "disk" in client.get("agent/checks")
    response = client.api.agent.pending_step().send(accepted=(429,))
    assert (response.status, response.json()) == (429, "it knows no leader")
    assert "status 429" not in client.log.read_text()

    client.configure(services=services(12, 84), checks=[])
    reloading = Since()
    client.api.put("/v1/agent/reload")
    reloading.took(4, "a reload without a leader")
    assert ports_of(client.get("agent/services")) == [84] * 12

    server.start()
    client.await_ready()
    assert ports_of(server.get("catalog/node/client")["Services"]) == [84] * 12


def test_an_agent_that_cannot_listen_lists_no_service(pair):
    server, client = pair()
    client.start()
    client.await_ready()
    client.stop()
    client.configure(services=services(1, 81))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        client.configure(ports=client.ports | {"dns": taken.getsockname()[1]})
        with AgentProcess(client.log, "-config-file", str(client.file)) as agent:
            assert agent.process.wait(PATIENCE_S) == 1
    assert ports_of(server.get("catalog/node/client")["Services"]) == []


def test_readiness_needs_no_token_and_a_denied_service_is_listed_once_its_token_exists(pair):
    acl = {"enabled": True, "default_policy": "deny"}
    secret = str(uuid.uuid4())
    server, client = pair({"acl": acl | {"tokens": {"master": ROOT}}}, acl=acl)
    server.api.put("/v1/acl/policy", {"Name": "web", "Rules": 'service "web" { policy = "write" }'})
    client.start(service={"name": "web", "token": secret})
    client.await_ready()
    assert server.get("catalog/service/web") == []
    server.api.put("/v1/acl/token", {"SecretID": secret, "Policies": [{"Name": "web"}]})
    created = Since()
    wait_until(lambda: server.get("catalog/service/web"))
    created.took(15, "the listing of the denied service")
    with pytest.raises(Rejected):
        server.get("status/ready?dc=elsewhere")


@pytest.mark.parametrize(("port", "status"), [(80, "passing"), (81, "critical")])
def test_a_denied_edit_vouches_for_no_former_port_and_is_listed_once_it_is_allowed(pair, port, status):
    def listed():
        rows = server.get("health/node/client")
        services = server.get("catalog/node/client")["Services"]
        return services["app"]["Service"], [row["Status"] for row in rows if row["ServiceID"]]

    acl = {"enabled": True, "default_policy": "deny"}
    server, client = pair({"acl": acl | {"tokens": {"master": ROOT}}}, acl=acl)
    policy = server.api.put("/v1/acl/policy", {"Name": "app", "Rules": 'service "web" { policy = "write" }'}).json()
    secret = server.api.put("/v1/acl/token", {"Policies": [{"Name": "app"}]}).json()["SecretID"]
    service = {"id": "app", "token": secret, "check": {"ttl": "1h", "status": "passing"}}
    client.start(service=service | {"name": "web", "port": 80})
    client.await_ready()
    client.agent.end(signal.SIGTERM)
    client.start(service=service | {"name": "shop", "port": port})
    wait_until(lambda: "the catalog rejected service app" in client.log.read_text())
    wait_until(lambda: listed() == ("web", [status]), explain=lambda: str(listed()))
    server.api.put(
        f"/v1/acl/policy/{policy['ID']}", {"Name": "app", "Rules": 'service_prefix "" { policy = "write" }'}
    )
    wait_until(lambda: listed() == ("shop", ["passing"]), explain=lambda: str(listed()))

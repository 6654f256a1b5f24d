"""The site of `benchmarks.control_plane.overload`: three servers and some agents with ACLs, filled with a mid-size
data set."""

import base64
import http.client
import json
import os
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import count, islice
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.support.ports import free_ports

SERVERS = 3
OPERATIONS_PER_TXN = 64
SMALL_KEYS = 64
PATIENCE_S = 90.0
VALUE = base64.b64encode(bytes(100)).decode()
READ_RULES = "\n".join(f'{kind}_prefix "" {{ policy = "read" }}' for kind in ("key", "node", "service"))
SESSION_RULE = '\nsession_prefix "" { policy = "write" }'


class Api(NamedTuple):
    """An HTTP API and a token for it."""

    host: str
    port: int
    token: str

    def call(self, path: str, body: Any = None, method: str = "") -> Any:
        """Return the JSON response to a GET, or to a PUT if there is a body. Raises OSError unless it succeeds."""
        method = method or ("GET" if body is None else "PUT")
        data = None if body is None else json.dumps(body).encode()
        with closing(http.client.HTTPConnection(self.host, self.port, timeout=30)) as connection:
            connection.request(method, f"/v1/{path}", data, {"Authorization": f"Bearer {self.token}"})
            response = connection.getresponse()
            text = response.read()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {response.status} {text[:200]!r}")
        return json.loads(text or b"null")

    def insist(self, path: str, body: Any = None, until: Callable[[Any], object] = lambda _: True) -> Any:
        """Repeat `call` until its result is as expected."""
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            with suppress(OSError):
                if until(result := self.call(path, body)):
                    return result
            time.sleep(0.2)
        raise TimeoutError(f"{path} still returns {self.call(path, body)}")


class Site(ExitStack):
    """A running cluster. Each node has its own loopback address. Leaving the ``with`` block kills the processes."""

    def __init__(self, directory: Path, agents: int, servers: int = SERVERS) -> None:
        super().__init__()
        self._directory = directory
        self._ports = dict(zip(("http", "dns", "server", "serf_lan"), free_ports(4), strict=True))
        self._key = base64.b64encode(os.urandom(32)).decode()
        root = str(uuid.uuid4())
        nodes = [Api(f"127.0.9.{number + 1}", self._ports["http"], root) for number in range(servers + agents)]
        self.servers = nodes[:servers]
        self.agents = nodes[servers:]
        self.dns_port = self._ports["dns"]
        self.pids: dict[Api, int] = {}
        self._follower_numbers = count(100)
        self.serves_prometheus = False
        """Set it before `start`. Consul needs it, and then does more for each metric."""
        self.policy = ""
        """The ID of the policy that may read everything, and use sessions."""
        self.readers: list[str] = []
        """The tokens that have it."""

    def start(self, server_program: str, agent_program: str) -> None:
        """Start the nodes, and wait until all servers vote."""
        for node in (*self.servers, *self.agents):
            program = server_program if node in self.servers else agent_program
            self.pids[node] = self._run(node.host, self._configuration(node), program, "agent", "-config-file")
        for agent in self.agents:
            agent.insist("kv/ready", 1)
        self.agents[0].insist(
            "operator/raft/configuration",
            until=lambda raft: sum(row["Voter"] for row in raft["Servers"]) == len(self.servers),
        )

    def attach_agent(self, program: str, *, to_leader: bool, calls_leader: bool) -> None:
        """Restart the first agent until the server that it chooses is the leader, or else a follower.

        ``calls_leader``: whether the agent may have a second connection, to the leader.
        """
        agent = self.agents[0]
        while True:
            agent.insist("kv/ready")
            process = psutil.Process(self.pids[agent])
            peers = (connection.raddr for connection in process.net_connections("tcp") if connection.raddr)
            leader = self.leader().host
            servers = {host for host, port in peers if port == self._ports["server"]}
            if calls_leader and len(servers) > 1:
                servers.discard(leader)
            if {host == leader for host in servers} == {to_leader}:
                return
            self.restart(agent, program)

    def kill(self, node: Api) -> None:
        """Kill a node, and wait until it has exited."""
        process = psutil.Process(self.pids.pop(node))
        process.kill()
        process.wait()

    def restart(self, node: Api, program: str) -> None:
        """Kill a node and start it again. It is not ready yet."""
        self.kill(node)
        self.pids[node] = self._run(node.host, self._configuration(node), program, "agent", "-config-file")

    def start_follower(self, program: str) -> Api:
        """Start a further server without data, at a new address. It is not ready yet."""
        node = self.servers[0]._replace(host=f"127.0.9.{next(self._follower_numbers)}")
        configuration = self._configuration(node) | {"server": True}
        self.pids[node] = self._run(node.host, configuration, program, "agent", "-config-file")
        return node

    def _run(self, name: str, configuration: dict[str, Any], *command: str) -> int:
        file = self._directory / f"{name}.json"
        file.write_text(json.dumps(configuration))
        with file.with_suffix(".log").open("w") as log:
            process = subprocess.Popen([*command, str(file)], stdout=log, stderr=log, start_new_session=True)
        self.callback(process.wait)
        self.callback(process.kill)
        return process.pid

    def _configuration(self, node: Api) -> dict[str, Any]:
        tokens = {"agent": node.token, "default": node.token}
        role = {}
        if node in self.servers:
            tokens["master"] = node.token
            role = {"server": True, "bootstrap_expect": len(self.servers)}
        return {
            "node_name": "node-" + node.host.rpartition(".")[2],
            "data_dir": str(self._directory / node.host),
            "bind_addr": node.host,
            "client_addr": node.host,
            "ports": self._ports | {"serf_wan": -1},
            "encrypt": self._key,
            "retry_join": [server.host for server in self.servers],
            "retry_interval": "1s",
            "disable_update_check": True,
            "primary_datacenter": "dc1",
            "connect": {"enabled": True},
            "performance": {"raft_multiplier": 1},
            "telemetry": {"prometheus_retention_time": "60s"} if self.serves_prometheus else {},
            "limits": {"http_max_conns_per_client": 10_000},
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            **role,
        }

    def fill(self, scale: float, keys: int) -> None:
        """Write the keys, and ``scale`` times 1,000 nodes, 10,000 instances and 2,000 tokens."""
        leader = self.leader()
        nodes = max(1, int(1000 * scale))
        self.write({"Node": {"Verb": "set", "Node": _node(number)}} for number in range(nodes))
        self.write(operation for number in range(10 * nodes) for operation in _instance(number, nodes))
        self.write({"KV": {"Verb": "set", "Key": f"small/{number}", "Value": VALUE}} for number in range(SMALL_KEYS))
        self.put_keys("data/", keys)
        self.put_keys("config/", nodes)
        self.policy = leader.insist("acl/policy", {"Name": "reader", "Rules": READ_RULES + SESSION_RULE})["ID"]
        with ThreadPoolExecutor(8) as pool:
            self.readers = list(pool.map(lambda _: new_token(leader, self.policy), range(2 * nodes)))

    def put_keys(self, prefix: str, total: int) -> None:
        """Write keys into two folders."""
        keys = (f"{prefix}{number % 2}/{uuid.uuid4().hex}" for number in range(total))
        self.write({"KV": {"Verb": "set", "Key": key, "Value": VALUE}} for key in keys)

    def write(self, operations: Iterator[dict[str, Any]]) -> None:
        """Apply the operations of transactions, in batches."""
        leader = self.leader()
        batches = iter(lambda: list(islice(operations, OPERATIONS_PER_TXN)), [])
        with ThreadPoolExecutor(4) as pool:
            while list(pool.map(lambda batch: leader.insist("txn", batch), islice(batches, 100))):
                pass

    def application(self, name: str) -> Api:
        """Return the first agent, with a new token for locks and for the keys under ``name``."""
        agent = self.agents[0]
        rules = f'key_prefix "{name}/" {{ policy = "write" }}' + SESSION_RULE
        policy = agent.insist("acl/policy", {"Name": name, "Rules": rules})["ID"]
        return agent._replace(token=new_token(agent, policy))

    def start_vault(self, program: str) -> Api:
        """Start and unseal a Vault that keeps its data and its lock here."""
        storage = self.application("vault")
        port, cluster_port = free_ports(2)
        backend = {
            "address": f"{storage.host}:{storage.port}",
            "token": storage.token,
            "disable_registration": "true",
        }
        listener = {"address": f"127.0.0.1:{port}", "cluster_address": f"127.0.0.1:{cluster_port}", "tls_disable": 1}
        configuration = {
            "storage": {"consul": backend},
            "listener": {"tcp": listener},
            "api_addr": f"http://127.0.0.1:{port}",
            "disable_mlock": True,
        }
        self._run("vault", configuration, program, "server", "-config")
        vault = Api("127.0.0.1", port, "")
        secrets = vault.insist("sys/init", {"secret_shares": 1, "secret_threshold": 1})
        vault = vault._replace(token=secrets["root_token"])
        vault.insist("sys/unseal", {"key": secrets["keys"][0]})
        vault.insist("sys/mounts/secrets", {"type": "kv"})
        return vault

    def leader(self) -> Api:
        """Return the current leader."""
        host = self.servers[0].insist("status/leader", until=bool).partition(":")[0]
        return next(server for server in self.servers if server.host == host)

    def term(self) -> int:
        """Return the highest Raft term."""
        return max(int(server.insist("agent/self")["Stats"]["raft"]["term"]) for server in self.servers)

    def node_health(self) -> set[tuple[str, int]]:
        """Return each running node's name, with the index at which its health last changed."""
        paths = (f"health/node/node-{number + 1}" for number in range(len(self.pids)))
        checks = (check for path in paths for check in self.servers[0].insist(path, until=bool))
        return {(check["Node"], check["ModifyIndex"]) for check in checks if check["CheckID"] == "serfHealth"}

    def locks(self) -> set[tuple[str, str]]:
        """Return the keys and sessions of the locks of the bystander and of Vault."""
        operations = [{"KV": {"Verb": "get-tree", "Key": key}} for key in ("bystander/lock", "vault/core/lock")]
        rows = [result["KV"] for result in self.servers[0].insist("txn", operations)["Results"] or ()]
        return {(row["Key"], row["Session"]) for row in rows if row.get("Session")}


def new_token(api: Api, policy: str) -> str:
    """Create a token with one policy, and return its secret."""
    return str(api.insist("acl/token", {"Policies": [{"ID": policy}]})["SecretID"])


def _node(number: int) -> dict[str, str]:
    return {"Node": f"host-{number}", "Address": f"127.1.{number // 250}.{number % 250 + 1}"}


def _instance(number: int, nodes: int) -> Iterator[dict[str, Any]]:
    """Yield the operations for an instance and its check. A fifth of all instances belong to the service ``wide``."""
    node = f"host-{number % nodes}"
    name = "wide" if number >= 8 * nodes else f"service-{number // 8}"
    service = {"ID": f"instance-{number}", "Service": name, "Port": 1000 + number % 100, "Tags": ["v1", "http"]}
    check = {
        "Node": node,
        "CheckID": f"check-{number}",
        "Name": "up",
        "Status": "passing",
        "ServiceID": service["ID"],
    }
    yield {"Service": {"Verb": "set", "Node": node, "Service": service}}
    yield {"Check": {"Verb": "set", "Check": check}}

"""Federated datacenters on test hosts. Lictor and Consul start from the same configuration files."""

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from tests.hosts.cluster import LICTOR, STARTS_S, environment, start_agent, wait_until
from tests.support.system.hosts import Network

ROOT_TOKEN = "6a1253d2-1785-24fd-91c2-f8e78c745511"

CONFIG = """
datacenter         = "%(name)s"
primary_datacenter = "dc1"
node_name          = "server"
server             = true
bootstrap_expect   = 1
data_dir           = "data"
bind_addr          = "%(address)s"
encrypt            = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
retry_join_wan     = ["%(primary)s"]
retry_interval_wan = "1s"
disable_update_check = true
performance { raft_multiplier = 1 }
connect { enabled = true }
limits { http_max_conns_per_client = 20000 }
"""
AGENT_PORT = 8510
AGENT_CONFIG = """
datacenter         = "%(name)s"
primary_datacenter = "dc1"
node_name          = "client"
data_dir           = "agent-data"
bind_addr          = "%(address)s"
encrypt            = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
retry_join         = ["%(address)s:8301"]
disable_update_check = true
ports {
  http     = %(agent_port)d
  dns      = 8610
  serf_lan = 8311
}
"""
ACL_CONFIG = """
acl {
  enabled                  = true
  default_policy           = "deny"
  enable_token_replication = true
  tokens {
    %(role)s = "%(token)s"
    agent = "%(token)s"
  }
}
"""


class Datacenter:
    """One server on a host of its own. Requests are sent from that host."""

    def __init__(self, network: Network, name: str, program: Sequence[str], *, acl: bool) -> None:
        self.name, self.host, self._program = name, network.add(name), program
        self.log = self.host.directory / "agent.log"
        values = {"name": name, "address": self.host.address, "primary": network.hosts["dc1"].address}
        values |= {"role": "master" if name == "dc1" else "replication", "token": ROOT_TOKEN}
        for file, config in (("consul.hcl", CONFIG), ("agent.hcl", AGENT_CONFIG)):
            text = config + ACL_CONFIG if acl else config
            (self.host.directory / file).write_text(text % {**values, "agent_port": AGENT_PORT})
        self.pid = 0

    def start(self) -> None:
        self.pid = self._start("consul.hcl")

    def start_agent(self) -> None:
        """Start a client agent beside the server, and wait until it serves the API on `AGENT_PORT`."""
        self._start("agent.hcl")
        wait_until(lambda: self.request("GET", "catalog/nodes", port=AGENT_PORT)[0] == 200)

    def _start(self, file: str) -> int:
        return start_agent(self.host, "-config-file", file, program=self._program).pid

    def print_log(self) -> None:
        print(f"--- {self.name}\n{self.log.read_text()[-3000:]}")

    def request(
        self, method: str, path: str, body: Any = None, token: str = ROOT_TOKEN, *, port: int = 8500
    ) -> tuple[int, str]:
        """Return the status, which is 0 without a response, and the body."""
        words = ["curl", "-s", "-m", str(STARTS_S), "-w", "%{http_code}", "-X", method]
        words += ["-H", f"X-Consul-Token: {token}"]
        words += [] if body is None else ["-d", body if isinstance(body, str) else json.dumps(body)]
        output = self.host.run(*words, f"http://127.0.0.1:{port}/v1/{path}", check=False).stdout
        return int(output[-3:]), output[:-3]

    def json(self, method: str, path: str, body: Any = None) -> Any:
        status, text = self.request(method, path, body)
        assert status == 200, (self.name, path, status, text)
        return json.loads(text)

    def status(self, path: str, token: str = ROOT_TOKEN) -> int:
        return self.request("GET", path, token=token)[0]

    def accepts(self, token: dict[str, str]) -> bool:
        return self.status("acl/token/self", token["SecretID"]) == 200

    def dig(self, name: str, kind: str = "A") -> tuple[str, list[str]]:
        """Return the response code and the sorted records."""
        command = ("dig", "@127.0.0.1", "-p", "8600", "+time=10", "+noall", "+comments", "+answer", name, kind)
        output = self.host.run(*command).stdout
        records = [" ".join(line.split()[4:]) for line in output.splitlines() if line and not line.startswith(";")]
        return output.partition("status: ")[2].partition(",")[0], sorted(records)

    def lictor(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self.host.run(*LICTOR, *arguments, env=environment() | {"CONSUL_HTTP_TOKEN": ROOT_TOKEN})


@contextmanager
def federation(
    program: Sequence[str], names: Sequence[str], *, round_trip_ms: float = 0, acl: bool = True
) -> Iterator[list[Datacenter]]:
    """Run the datacenters, with ``dc1`` first, and wait until each reaches all others with the primary's token."""
    with Network(delay_ms=round_trip_ms / 4) as network:
        datacenters = [Datacenter(network, name, program, acl=acl) for name in names]
        path = "acl/tokens" if acl else "catalog/nodes"
        try:
            for datacenter in datacenters:
                datacenter.start()
            for datacenter in datacenters:
                for name in names:
                    wait_until(lambda: datacenter.status(f"{path}?dc={name}") == 200)  # noqa: B023
            yield datacenters
        except Exception:  # show the logs, which are removed with the hosts
            for datacenter in datacenters:
                datacenter.print_log()
            raise

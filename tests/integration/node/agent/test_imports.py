"""Modules that a client agent must not import at startup, since code accounts for most of its memory."""

import json
import subprocess
import sys
from pathlib import Path

from node.config.file import parse_config
from node.security.tls import certificates as pki
from tests.support.ports import free_ports

NOT_NEEDED = {
    "cryptography": "7 MiB; comes with the first leaf certificate",
    "re2": "3 MiB with libstdc++; comes with the first pattern of a permission, a route or a filter",
    "lark": "3 MiB; comes with the first filter expression",
    "grpc": "17 MiB with Envoy's messages; comes with the first Envoy",
    "google.protobuf": "comes with the first Envoy",
    "node.api.envoy.server": "comes with the first Envoy",
    "pysyncobj": "servers only",
    "raftstate.replica.replica": "servers only",
    "raftstate.state.families": "servers only, with all that applies commands",
    "node.server.node": "servers only",
    "node.security.ca": "servers only",
    "node.security.tls.certificates": "issues certificates of nodes, which commands do",
    "proxy.runtime.proxy": "a sidecar is a process of its own",
    "h2": "gRPC checks only",
    "rich": "commands only",
    "psutil": "commands only",
    "node.api.client.client": "commands and Consul's watches only",
    "importlib.metadata": "0.7 MiB with zipfile",
    "frozenlist._frozenlist": "1 MiB with libstdc++",
    "node.observability.diagnosis.engine": "over 1 MiB with its rules; comes with the first diagnosis",
    "node.observability.diagnosis.evidence": "comes with the first diagnosis",
    "node.config.auto_join.sources": "comes with retry_join",
    "node.multicluster.consul_fallback.client": "comes with consul_fallback",
    "node.api.dns.datacenters": "comes with the first name in another cluster",
}

PROGRAM = """
import json, logging, os, signal, sys
from cli.main import main

class AtReady(logging.Handler):
    def emit(self, record):
        if record.getMessage().startswith("ready: "):
            print(json.dumps(sorted(sys.modules)), flush=True)
            os.kill(os.getpid(), signal.SIGTERM)

logging.getLogger("lictor.node").addHandler(AtReady())
sys.exit(main(["agent", "-config", sys.argv[1], "-node", "client-1"]))
"""


def test_a_client_agent_starts_without_unneeded_imports(tmp_path: Path) -> None:
    rpc, http, dns, grpc = free_ports(4)
    path = tmp_path / "cluster.toml"
    path.write_text(
        f'[nodes.server-1]\nrole = "server"\nrpc_port = {rpc}\n'
        f'[nodes.client-1]\nrole = "client"\nhttp_port = {http}\ndns_port = {dns}\ngrpc_port = {grpc}\n'
    )
    pki.ensure_local_pki(parse_config(path.read_text(), path))
    command = [sys.executable, "-c", PROGRAM, str(path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    loaded = set(json.loads(done.stdout))
    assert {
        "node.api.http.endpoints.health",
        "node.api.dns.server",
        "node.api.envoy.lazy_listener",
        "node.agent.servers.server_link",
    } <= loaded, "the agent did not start"
    found = {name: why for name, why in NOT_NEEDED.items() if name in loaded}
    assert not found, f"the agent's start loads what it does not need: {found}"

"""A datacenter of real Consul under systemd, set up as its deployment guide describes, with Vault and Nomad.

The servers also run Vault's and Nomad's servers. ``host-1`` and ``server-1`` run ``api``, and ``host-2`` runs ``web``
and a Nomad client. Client agents get their certificates by ``auto_encrypt``, and their tokens through the API.
"""

import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.hosts import support_migration_workload as workload
from tests.hosts.support_migration import APP_TOKEN, DNS_TOKEN, READ_RULES, ROOT, Attempt
from tests.packages import outage_probe
from tests.support.system.machines import Machine, Machines

PROGRAMS = {name: os.environ.get(f"{name.upper()}_PROGRAM", "") for name in ("consul", "vault", "nomad")}
SERVERS = ("server-1", "server-2", "server-3")
CLIENTS = ("host-1", "host-2")
SERVICES = {"server-1": "api", "host-1": "api", "host-2": "web"}
APP_RULES = """
key_prefix "" { policy = "write" }
session_prefix "" { policy = "write" }
service_prefix "" { policy = "write" }
node_prefix "" { policy = "write" }
agent_prefix "" { policy = "read" }
"""
COMMON = """
data_dir = "/opt/consul"
primary_datacenter = "dc1"
encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
disable_update_check = true
ca_file = "/etc/consul.d/consul-agent-ca.pem"
verify_outgoing = true
verify_server_hostname = true
ports { https = 8501 }
connect { enabled = true }
"""
SERVER = f"""
server = true
bootstrap_expect = 3
addresses {{ https = "0.0.0.0" }}
cert_file = "/etc/consul.d/dc1-server-consul-0.pem"
key_file = "/etc/consul.d/dc1-server-consul-0-key.pem"
verify_incoming_rpc = true
auto_encrypt {{ allow_tls = true }}
acl {{
  enabled = true
  default_policy = "deny"
  tokens {{ master = "{ROOT}" agent = "{APP_TOKEN}" default = "{DNS_TOKEN}" }}
}}
"""
CLIENT = f"""
auto_encrypt {{ tls = true }}
acl {{
  enabled = true
  enable_token_persistence = true
  tokens {{ agent = "{APP_TOKEN}" }}
}}
"""
DENY = 'acl { default_policy = "deny" }'
VAULT = f"""
storage "consul" {{
  address = "127.0.0.1:8501"
  scheme = "https"
  tls_ca_file = "/etc/consul.d/consul-agent-ca.pem"
  token = "{APP_TOKEN}"
}}
listener "tcp" {{ address = "0.0.0.0:8200" tls_disable = true }}
api_addr = "http://ADDRESS:8200"
disable_mlock = true
"""
NOMAD = f"""
data_dir = "/opt/nomad"
bind_addr = "ADDRESS"
disable_update_check = true
consul {{ address = "127.0.0.1:8501" ssl = true ca_file = "/etc/nomad.pem" token = "{APP_TOKEN}" }}
"""
NOMAD_SERVER = "server { enabled = true bootstrap_expect = 3 }"
NOMAD_CLIENT = """
client {
  enabled = true
  network_interface = "eth0"
  options = { "driver.allowlist" = "raw_exec" "fingerprint.denylist" = "env_aws,env_azure,env_digitalocean,env_gce" }
}
"""


def programs_layer(directory: Path) -> Path:
    """Return a directory that adds the programs to a machine's root directory."""
    target = directory / "usr/local/bin"
    target.mkdir(parents=True)
    for name, path in PROGRAMS.items():
        try:
            os.link(path, target / name)
        except OSError:
            shutil.copy(path, target / name)
    for module in (workload, outage_probe):
        shutil.copy(module.__file__, target)
    return directory


def add_unit(machine: Machine, name: str, command: str, *, unit: str = "", service: str = "") -> None:
    text = f"[Unit]\n{unit}\n[Service]\nExecStart={command}\nRestart=on-failure\nRestartSec=1\n{service}\n"
    machine.write(f"/etc/systemd/system/{name}.service", f"{text}[Install]\nWantedBy=multi-user.target\n".encode())
    machine.shell(f"systemctl enable --now {name}")


def curl(path: str, body: Any = None, method: str = "PUT", token: str = ROOT) -> str:
    sent = () if body is None else ("-X", method, "-d", json.dumps(body))
    return shlex.join(
        ("curl", "-sf", "-m", "20", "-H", f"X-Consul-Token: {token}", f"localhost:8500/v1/{path}", *sent)
    )


class Datacenter:
    def __init__(self, machines: Machines, directory: Path) -> None:
        self.machines = machines
        self.hosts = {name: machines.add(name) for name in (*SERVERS, *CLIENTS)}
        self._directory = directory
        self._unseal_key = ""

    def on_each(self, names: tuple[str, ...], function: Callable[[Machine], object]) -> None:
        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(function, (self.hosts[name] for name in names)))

    def api(self, name: str, path: str, body: Any = None, method: str = "PUT", token: str = ROOT) -> Any:
        return json.loads(self.hosts[name].wait_for(curl(path, body, method, token)).strip() or "null")

    def start(self) -> None:
        for words in ("ca create", "cert create -server"):
            command = [PROGRAMS["consul"], "tls", *words.split()]
            subprocess.run(command, cwd=self._directory, check=True, capture_output=True)
        self.on_each(SERVERS, self._start_consul)
        for name, rules, secret in (("read", READ_RULES, DNS_TOKEN), ("app", APP_RULES, APP_TOKEN)):
            self.api("server-1", "acl/policy", {"Name": name, "Rules": rules})
            self.api("server-1", "acl/token", {"SecretID": secret, "Policies": [{"Name": name}]})
        intention = {"SourceName": "*", "DestinationName": "api", "Action": "allow", "SourceType": "consul"}
        self.api("server-1", "connect/intentions", intention, "POST")
        self.on_each(CLIENTS, self._start_consul)
        self.on_each((*SERVERS, *CLIENTS), self._start_programs)
        self._initialize_vault()

    def _start_consul(self, machine: Machine) -> None:
        is_server = machine.host.name in SERVERS
        machine.shell(f"useradd --system consul; mkdir /etc/consul.d /opt/consul; echo {ROOT} >consul.token")
        for file in self._directory.glob("*.pem"):
            if file.name == "consul-agent-ca.pem" or (is_server and "server" in file.name):
                machine.write(f"/etc/consul.d/{file.name}", file.read_bytes())
        joins = json.dumps([self.hosts[name].host.address for name in SERVERS])
        machine.write("/etc/consul.d/consul.hcl", f'{COMMON}retry_join = {joins}\nretry_interval = "1s"\n'.encode())
        machine.write("/etc/consul.d/role.hcl", (SERVER if is_server else CLIENT).encode())
        if machine.host.name == "host-2":  # host-1 lacks it, as client agents often do
            machine.write("/etc/consul.d/policy.hcl", DENY.encode())
        machine.shell("chown -R consul: /etc/consul.d /opt/consul; chmod -R go= /etc/consul.d /opt/consul")
        service = (
            "User=consul\nEnvironment=FLAGS=-log-level=warn\nExecStop=/usr/local/bin/consul leave\nKillMode=process"
        )
        add_unit(machine, "consul", "/usr/local/bin/consul agent -config-dir=/etc/consul.d $FLAGS", service=service)

    def _start_programs(self, machine: Machine) -> None:
        name = machine.host.name
        if name in CLIENTS:
            self.api(name, "agent/token/default", {"Token": DNS_TOKEN})
        if name in SERVICES:
            self._start_application(machine)
        if name in SERVERS:
            machine.write("/etc/vault.hcl", VAULT.replace("ADDRESS", machine.host.address).encode())
            requires = "BindsTo=consul.service\nAfter=consul.service"
            add_unit(machine, "vault", "/usr/local/bin/vault server -config=/etc/vault.hcl", unit=requires)
        if name != "host-1":
            self._start_nomad(machine)
        add_unit(machine, "probe", "/usr/bin/python3 /usr/local/bin/outage_probe.py", service=_output("probes"))

    def _start_application(self, machine: Machine) -> None:
        name = machine.host.name
        ports = {"api": workload.API_UPSTREAM, "web": workload.WEB_UPSTREAM}
        upstreams = [{"destination_name": service, "local_bind_port": port} for service, port in ports.items()]
        listening = {"name": "listening", "tcp": f"{machine.host.address}:21000", "interval": "1s"}
        service = {
            "id": "app",
            "name": SERVICES[name],
            "port": workload.APP_PORT,
            "check": {"tcp": f"127.0.0.1:{workload.APP_PORT}", "interval": "1s"},
            "connect": {"sidecar_service": {"port": 21000, "check": listening, "proxy": {"upstreams": upstreams}}},
        }
        self.api(name, "agent/service/register", service, token=APP_TOKEN)
        machine.wait_for(curl("agent/service/app-sidecar-proxy", token=APP_TOKEN))
        proxy = "/usr/local/bin/consul connect proxy -sidecar-for app"
        environment = f"User=consul\nEnvironment=CONSUL_HTTP_TOKEN={APP_TOKEN}"
        add_unit(machine, "app-proxy", proxy, unit="Wants=consul.service", service=environment)
        app = f"/usr/bin/python3 /usr/local/bin/support_migration_workload.py {name} {APP_TOKEN}"
        add_unit(machine, "app", app, service=_output("attempts"))

    def _start_nomad(self, machine: Machine) -> None:
        """A client agent's certificate is from the mesh CA, so that is what Nomad trusts there."""
        name = machine.host.name
        machine.wait_for(f"{curl('connect/ca/roots')} | grep RootCert")  # Consul creates it some time after its start
        mesh_root = self.api(name, "connect/ca/roots")["Roots"][0]["RootCert"].encode()
        machine.write(
            "/etc/nomad.pem", mesh_root if name in CLIENTS else machine.read("/etc/consul.d/consul-agent-ca.pem")
        )
        role = NOMAD_SERVER if name in SERVERS else NOMAD_CLIENT
        machine.write("/etc/nomad.hcl", (NOMAD.replace("ADDRESS", machine.host.address) + role).encode())
        wants = "Wants=consul.service\nAfter=consul.service"
        add_unit(machine, "nomad", "/usr/local/bin/nomad agent -config=/etc/nomad.hcl", unit=wants)

    def _initialize_vault(self) -> None:
        first = self.hosts["server-1"]
        keys = json.loads(first.wait_for(_vault("sys/init", {"secret_shares": 1, "secret_threshold": 1})))
        self._unseal_key = keys["keys"][0]
        self.vault_token = keys["root_token"]
        self.on_each(SERVERS, self.unseal)
        first.wait_for(_vault("sys/mounts/own", {"type": "kv"}, self.vault_token))
        writer = f"/usr/bin/python3 /usr/local/bin/outage_probe.py {self.vault_token}"
        add_unit(self.hosts["host-1"], "secrets", writer, service=_output("attempts"))

    def unseal(self, machine: Machine) -> None:
        machine.wait_for(_vault("sys/unseal", {"key": self._unseal_key}) + " | grep '\"sealed\":false'")

    def secrets(self) -> set[str]:
        listing = self.hosts["server-1"].wait_for(_vault("own/?list=true", None, self.vault_token))
        return set(json.loads(listing)["data"]["keys"])

    def attempts(self, file: str = "attempts") -> list[Attempt]:
        texts = (machine.shell(f"cat /var/log/{file}", check=False).stdout for machine in self.hosts.values())
        return [Attempt(*json.loads(line)) for text in texts for line in text.split("\n")[:-1]]


def _output(file: str) -> str:
    return f"StandardOutput=append:/var/log/{file}"


def _vault(path: str, body: Any, token: str = "") -> str:
    sent = () if body is None else ("-X", "PUT", "-d", json.dumps(body))
    return shlex.join(
        ("curl", "-sfL", "-m", "20", "-H", f"X-Vault-Token: {token}", f"localhost:8200/v1/{path}", *sent)
    )

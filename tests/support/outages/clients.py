"""Unmodified programs that use a site's client agent. Each does some work, and has a change that it must notice."""

import http.client
import json
import os
import sys
from abc import ABC, abstractmethod
from contextlib import closing
from pathlib import Path

import dns.exception
import dns.message
import dns.query

from tests.support.consul.patroni import SCOPE, Member, postgres_home, unprivileged
from tests.support.outages.site import AGENT, CONSUL, Site
from tests.support.ports import free_ports
from tests.support.promises import wait_until

VAULT = os.environ.get("VAULT_PROGRAM", "")
TRAEFIK = os.environ.get("TRAEFIK_PROGRAM", "")
TIMEOUT_S = 2.0
_PY_CONSUL = """
import consul, time
client, index = consul.Consul(), None
while True:
    try:
        index, row = client.kv.get("watched", index=index)
        print("value", row and row["Value"], flush=True)
    except (consul.ConsulException, OSError):
        time.sleep(1)
"""


def fetch(port: int, path: str = "/", body: object = None, timeout_s: float = TIMEOUT_S) -> str:
    """Return the body of a successful response, or else an empty string."""
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_s)) as connection:
            connection.request("PUT" if body else "GET", path, json.dumps(body) if body else None)
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else ""
    except OSError, http.client.HTTPException:
        return ""


class Client(ABC):
    name: str
    port_count = 0

    def __init__(self, site: Site, app_port: int) -> None:
        self.site = site
        self.app_port = app_port
        self.ports = free_ports(self.port_count)

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def works(self) -> bool: ...

    @abstractmethod
    def change(self) -> None: ...

    @abstractmethod
    def has_seen_change(self) -> bool: ...

    def has_survived(self) -> bool:
        """Whether it still runs, and has kept its lock if it had one."""
        return self.site.is_running(self.name)

    @property
    def log(self) -> str:
        return self.site.log(self.name)

    def register(self, service: str, *tags: str, address: str = "127.0.0.1") -> None:
        row = {"Service": service, "Address": address, "Port": self.app_port, "Tags": tags}
        self.site.server.put("/v1/catalog/register", {"Node": "external", "Address": "127.0.0.9", "Service": row})


class Watch(Client):
    name = "consul watch"

    def start(self) -> None:
        self.register("watched", "first-tag")
        self.site.run(self.name, CONSUL, "watch", "-type=service", "-service=watched", "cat")

    def works(self) -> bool:
        return "first-tag" in self.log

    def change(self) -> None:
        self.register("watched", "second-tag")

    def has_seen_change(self) -> bool:
        return "second-tag" in self.log


class Lock(Client):
    """Its change is the loss of its lock."""

    name = "consul lock"
    flags: tuple[str, ...] = ()
    prefix = "job"

    def start(self) -> None:
        job = "echo holding; while kill -0 $PPID; do sleep 1; done"
        self.site.run(self.name, CONSUL, "lock", "-verbose", *self.flags, self.prefix, job)

    def works(self) -> bool:
        return "holding\n" in self.log

    def has_survived(self) -> bool:
        return not self.has_seen_change()

    def change(self) -> None:
        self.site.server.write("DELETE", f"/v1/kv/{self.prefix}/.lock")

    def has_seen_change(self) -> bool:
        return "Lock lost" in self.log


class PatientLock(Lock):
    name = "consul lock -monitor-retry 60"
    flags = ("-monitor-retry", "60")
    prefix = "patient-job"


class PyConsul(Client):
    name = "py-consul"

    def start(self) -> None:
        self.site.server.put("/v1/kv/watched", "first")
        self.site.run(self.name, sys.executable, "-c", _PY_CONSUL)

    def works(self) -> bool:
        return "first" in self.log

    def change(self) -> None:
        self.site.server.put("/v1/kv/watched", "second")

    def has_seen_change(self) -> bool:
        return "second" in self.log


class Vault(Client):
    """Its change is the loss of its lock."""

    name = "Vault"
    port_count = 2

    def start(self) -> None:
        port, cluster_port = self.ports
        file = self.site.directory / "vault.hcl"
        file.write_text(f"""
            storage "consul" {{ address = "{self.site.address()}" }}
            listener "tcp" {{
              address = "127.0.0.1:{port}" cluster_address = "127.0.0.1:{cluster_port}" tls_disable = true
            }}
            api_addr = "http://127.0.0.1:{port}"
            disable_mlock = true
        """)
        self.site.run(self.name, VAULT, "server", f"-config={file}")
        keys = wait_until(lambda: fetch(port, "/v1/sys/init", {"secret_shares": 1, "secret_threshold": 1}, 60))
        assert fetch(port, "/v1/sys/unseal", {"key": json.loads(keys)["keys"][0]}, 60)

    def works(self) -> bool:
        return self.log.count("post-unseal setup complete") > 1  # the first is that of its initialization

    def has_survived(self) -> bool:
        return super().has_survived() and not self.has_seen_change()

    def change(self) -> None:
        self.site.server.write("DELETE", "/v1/kv/vault/core/lock")

    def has_seen_change(self) -> bool:
        return "leadership lost" in self.log


class Patroni(Client):
    """A primary with the default timeouts. Its change is a pause of the cluster."""

    name = "Patroni"
    port_count = 2

    def start(self) -> None:
        home = self.site.enter_context(postgres_home())
        member = Member("one", home, *self.ports)
        self.site.callback(member.kill_postgres)
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        config = member.write_config(self.site.address(), programs, ttl_s=30, retry_s=10)
        self.site.run(self.name, *unprivileged(), sys.executable, "-m", "patroni", str(config), cwd=home)

    def works(self) -> bool:
        return "the leader with the lock" in self.log

    def has_survived(self) -> bool:
        return super().has_survived() and "demoting self" not in self.log.lower()

    def change(self) -> None:
        path = f"/v1/kv/service/{SCOPE}/config"
        self.site.server.put(path, self.site.server.get(path, {"raw": ""}).json() | {"pause": True})

    def has_seen_change(self) -> bool:
        return "PAUSE" in self.log


class Traefik(Client):
    name = "Traefik"
    port_count = 1

    def start(self) -> None:
        self._route("first")
        catalog = (f"endpoint.address={self.site.address()}", "exposedbydefault=false", "watch=true")
        flags = (f"--providers.consulcatalog.{flag}" for flag in catalog)
        entry = f"--entrypoints.web.address=127.0.0.1:{self.ports[0]}"
        self.site.run(self.name, TRAEFIK, entry, "--global.checknewversion=false", *flags)

    def _route(self, name: str) -> None:
        self.register(name, "traefik.enable=true", f"traefik.http.routers.{name}.rule=Path(`/{name}`)")

    def works(self) -> bool:
        return bool(fetch(self.ports[0], "/first"))

    def change(self) -> None:
        self._route("second")

    def has_seen_change(self) -> bool:
        return bool(fetch(self.ports[0], "/second"))


class Dns(Client):
    name = "DNS"

    def start(self) -> None:
        self.register("db", address="127.0.1.1")

    def _lookup(self) -> list[str]:
        query = dns.message.make_query("db.service.consul", "A")
        try:
            reply = dns.query.udp(query, "127.0.0.1", TIMEOUT_S, self.site.ports[AGENT]["dns"])
        except OSError, dns.exception.DNSException:
            return []
        return [record.address for records in reply.answer for record in records]

    def works(self) -> bool:
        return bool(self._lookup())

    def has_survived(self) -> bool:
        return self.site.is_running(AGENT)

    def change(self) -> None:
        self.register("db", address="127.0.1.2")

    def has_seen_change(self) -> bool:
        return self._lookup() == ["127.0.1.2"]


class Sidecar(Client):
    """Two sidecars that call each other. The change denies one direction, and gives the other its first instance."""

    name = "built-in sidecar"
    port_count = 6
    services = ("web", "api")

    def start(self) -> None:
        for number, service in enumerate(self.services):
            upstream = {"DestinationName": self.services[1 - number], "LocalBindPort": self.ports[number]}
            sidecar = {"Port": self.ports[2 + number], "Proxy": {"Upstreams": [upstream]}}
            definition = {"Name": service, "Port": self.app_port, "Connect": {"SidecarService": sidecar}}
            self.site.agent.put("/v1/agent/service/register", definition)
            self.site.run(service, *self.site.program, "connect", *self._command(service, self.ports[4 + number]))
        wait_until(self._calls_back)
        self._set_maintenance("true")
        wait_until(lambda: not self._calls_back())

    def _command(self, service: str, admin_port: int) -> tuple[str, ...]:
        return "proxy", "-sidecar-for", service

    def _set_maintenance(self, enable: str) -> None:
        path = f"/v1/agent/service/maintenance/{self.services[0]}-sidecar-proxy"
        self.site.agent.put(path, params={"enable": enable})

    def _calls_back(self) -> bool:
        return bool(fetch(self.ports[1]))

    def works(self) -> bool:
        return bool(fetch(self.ports[0]))

    def has_survived(self) -> bool:
        return all(map(self.site.is_running, self.services))

    def change(self) -> None:
        source, destination = self.services
        denial = {"SourceName": source, "DestinationName": destination, "SourceType": "consul", "Action": "deny"}
        self.site.server.write("POST", "/v1/connect/intentions", denial)
        self._set_maintenance("false")

    def has_seen_change(self) -> bool:
        return self._calls_back() and not self.works()


class Envoy(Sidecar):
    name = "Envoy"
    services = ("shop", "stock")

    def _command(self, service: str, admin_port: int) -> tuple[str, ...]:
        return "envoy", "-sidecar-for", service, "-admin-bind", f"127.0.0.1:{admin_port}"


CLIENTS = (Watch, Lock, PatientLock, PyConsul, Vault, Patroni, Traefik, Dns, Sidecar, Envoy)

"""Nomad with Lictor replacing Consul: `nomad setup consul`, and a job with sidecars, upstreams, checks, exposed
paths, gateways and a transparent proxy, on an agent with ACLs enabled.

Runs where ``NOMAD_PROGRAM`` names Nomad, and Debian's ``containernetworking-plugins`` and ``iptables`` are installed;
`.ci/full` installs them where it can. With ``NOMAD_MINUTES=10`` the job has to stay healthy for so long.
"""

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cli.commands.connect.envoy import find_binary
from tests.hosts.cluster import LICTOR, environment, wait_until
from tests.support.apps import deployed_app
from tests.support.envoy.sidecars import need_envoy
from tests.support.system.hosts import Host, Network

NOMAD, PLUGINS = os.environ.get("NOMAD_PROGRAM", ""), Path("/usr/lib/cni")
HELD_S = 60 * float(os.environ.get("NOMAD_MINUTES", "0"))
OWN_PROCESSES = ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child")
"""Ends the tasks together with Nomad. They outlive it by design, in networks that the test does not clean up."""
OWN_NETWORKS = ("sh", "-c", 'mount -t tmpfs tmpfs /run/netns && exec "$@"', "sh")
"""Keeps the files of the allocations' namespaces off this machine, where they would outlive the test."""
TOKEN = "11111111-2222-3333-4444-555555555555"
ACL = f"""
    node_name = "n1"
    addresses {{ http = "127.0.0.1 unix://HERE/http.sock" dns = "ADDRESS" }}
    acl {{
      enabled = true
      default_policy = "deny"
      tokens {{ initial_management = "{TOKEN}" dns = "{TOKEN}" }}
    }}
"""
AGENT = """
    data_dir = "HERE/nomad"
    bind_addr = "ADDRESS"
    disable_update_check = true
    server { enabled = true bootstrap_expect = 1 }
    client {
      enabled = true
      alloc_dir = "HERE/a"
      network_interface = "eth0"
      cni_path = "/usr/lib/cni:HERE/cni"
      meta { "connect.transparent_proxy.default_uid" = "0" }
      options = {
        "driver.allowlist" = "raw_exec"
        "fingerprint.denylist" = "env_aws,env_azure,env_digitalocean,env_gce"
      }
    }
    plugin "raw_exec" { config { enabled = true } }
    consul {
      token = "TOKEN"
      service_identity { aud = ["consul.io"] ttl = "1h" }
      task_identity { aud = ["consul.io"] ttl = "1h" }
    }
"""
SIDECAR = """
    sidecar_task {
      driver = "raw_exec"
      user = "root"
      config {
        command = "ENVOY"
        args = ["-c", "${NOMAD_SECRETS_DIR}/envoy_bootstrap.json", "--drain-time-s", "1", "--concurrency", "1",
                "--disable-hot-restart"]
      }
      env { CONSUL_GRPC_ADDR = "unix://${NOMAD_ALLOC_DIR}/tmp/consul_grpc.sock" }
    }
"""
GATEWAY = """
    sidecar_task {
      driver = "raw_exec"
      user = "root"
      config {
        command = "HERE/bin/lictor"
        args = ["gateway", "-bootstrap-file", "${NOMAD_SECRETS_DIR}/envoy_bootstrap.json", %s]
      }
      resources { memory = 256 }
    }
"""
JOB = """
    job "shop" {
      update { min_healthy_time = "1s" }
      group "api" {
        network {
          mode = "bridge"
          port "metrics" { to = -1 }
        }
        service {
          name = "api"
          port = "9001"
          check {
            type = "http"
            path = "/health"
            expose = true
            interval = "1s"
            timeout = "5s"
          }
          connect {
            sidecar_service {
              proxy {
                expose {
                  path {
                    path = "/metrics"
                    protocol = "http"
                    local_path_port = 9001
                    listener_port = "metrics"
                  }
                }
              }
            }
            SIDECAR
          }
        }
        task "api" {
          driver = "raw_exec"
          config {
            command = "PYTHON"
            args = ["-m", "http.server", "9001", "--directory", "HERE/pages"]
          }
        }
      }
      group "edge" {
        network {
          mode = "host"
          port "http" { static = 8088 }
        }
        service {
          name = "edge"
          port = "http"
          connect {
            gateway {
              ingress {
                listener {
                  port = 8088
                  service { name = "api" }
                }
                listener {
                  port = 8089
                  service { name = "legacy" }
                }
              }
            }
            ON_THE_HOST
          }
        }
      }
      group "egress" {
        network { mode = "bridge" }
        service {
          name = "egress"
          connect {
            gateway {
              terminating {
                service { name = "legacy" }
              }
            }
            ON_THE_BRIDGE
          }
        }
      }
      group "cart" {
        network { mode = "bridge" }
        service {
          name = "cart"
          port = "9004"
          connect {
            sidecar_service {
              proxy {
                transparent_proxy {}
              }
            }
            SIDECAR
          }
        }
        task "cart" {
          driver = "raw_exec"
          config {
            command = "setpriv"
            args = ["--reuid", "65534", "sh", "-c", "CART"]
          }
        }
      }
      group "mesh" {
        network {
          mode = "bridge"
          port "wan" {}
        }
        service {
          name = "mesh-gateway"
          port = "wan"
          connect {
            gateway {
              mesh {}
            }
            ON_THE_BRIDGE
          }
        }
      }
      group "web" {
        network { mode = "bridge" }
        service {
          name = "web"
          port = "9002"
          connect {
            sidecar_service {
              proxy {
                upstreams {
                  destination_name = "api"
                  local_bind_port = 8080
                  datacenter = "dc1"
                  mesh_gateway { mode = "local" }
                  config {
                    limits { max_connections = 100 }
                  }
                }
              }
            }
            SIDECAR
          }
        }
        task "web" {
          driver = "raw_exec"
          config {
            command = "PYTHON"
            args = ["-c", "import time, urllib.request as r\\nwhile True:\\n try: print(r.urlopen('http://127.0.0.1:8080/health').read(), flush=True)\\n except OSError: pass\\n time.sleep(.2)"]
          }
        }
      }
    }
"""  # noqa: E501 - HCL has no line continuation
ROLLING_JOB = """
    variable "version" {}
    job "orders" {
      update {
        min_healthy_time = "1s"
        canary = 1
        auto_promote = true
      }
      group "orders" {
        shutdown_delay = "7s"
        network { mode = "bridge" }
        service {
          name = "orders"
          port = "9005"
          check {
            type = "http"
            path = "/0"
            expose = true
            interval = "1s"
            timeout = "5s"
          }
          connect {
            sidecar_service {
              proxy {
                upstreams {
                  destination_name = "api"
                  local_bind_port = 5432
                }
              }
            }
            SIDECAR
          }
        }
        task "orders" {
          driver = "raw_exec"
          resources { memory = 100 }
          config {
            command = "PYTHON"
            args = ["-I", "DEPLOYED_APP", "serve", var.version, "9005", "127.0.0.1:5432"]
          }
        }
      }
    }
"""
"""A backend that uses ``api`` as its database."""
FEED_JOB = """
    job "feed" {
      update { min_healthy_time = "1s" }
      group "feed" {
        network { mode = "bridge" }
        service {
          name = "feed"
          port = "9006"
          connect {
            sidecar_service {}
            WITH_DEFAULT_DRAIN
          }
        }
        task "feed" {
          driver = "raw_exec"
          resources { memory = 100 }
          config {
            command = "PYTHON"
            args = ["-I", "HERE/feed.py"]
          }
        }
      }
    }
"""
FEED = """
import socketserver, time
class Feed(socketserver.BaseRequestHandler):
    def handle(self):
        while self.request.send(b"."):
            time.sleep(0.1)
socketserver.ThreadingTCPServer(("127.0.0.1", 9006), Feed).serve_forever()
"""
"""A TCP server that only sends."""
READER = """
import socket, sys
connection = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
while connection.recv(1):
    print("data", flush=True)
    if "once" in sys.argv:
        break
"""
CART = (
    "while sleep .2; do api=$(dig +short +time=1 @ADDRESS api.virtual.consul); "
    "echo mesh=$(curl -sm1 http://$api/health) outside=$(curl -sm1 http://ADDRESS:9003/health); done"
)
"""An app without upstreams. ``raw_exec`` tasks keep the host's resolv.conf, so it names the resolver itself."""


def asked(host: Host, path: str, *options: str) -> Any:
    """Return the response of the host's agent; None if there is none. ``options`` are for curl."""
    url = f"http://127.0.0.1:8500{path}"
    return json.loads(curl(host, "-H", f"X-Consul-Token: {TOKEN}", *options, url) or "null")


def curl(host: Host, *arguments: str) -> str:
    return host.run("curl", "-s", *arguments, check=False).stdout


def transparent_proxy_follows_the_mesh(host: Host, output: Path) -> None:
    """Check that the app's calls reach a service and pass through to other addresses, until each is disallowed."""

    def wait_for(line: str) -> None:
        wait_until(lambda: output.read_text().splitlines()[-1:] == [line])

    wait_for("mesh=health outside=health")
    mesh = {"Kind": "mesh", "TransparentProxy": {"MeshDestinationsOnly": True}}
    assert asked(host, "/v1/config", "-X", "PUT", "-d", json.dumps(mesh)) is True
    wait_for("mesh=health outside=")
    assert asked(host, "/v1/connect/intentions/exact?source=cart&destination=api", "-X", "DELETE") is True
    wait_for("mesh= outside=")


def a_rolling_update_fails_no_request(host: Host, nomad: Callable[..., str], shell: dict[str, str]) -> None:
    """Replace ``orders`` while a built-in sidecar and an Envoy send it requests that take 3 s."""
    defaults = {"Kind": "service-defaults", "Name": "orders", "Protocol": "http"}
    assert asked(host, "/v1/config", "-X", "PUT", "-d", json.dumps(defaults)) is True
    for pair in (("orders", "api"), ("buyer", "orders")):
        host.run(*LICTOR, "intentions", "create", *pair, env=shell)
    callers = {7001: ("connect",), 7002: ("connect", "envoy")}
    for port, command in callers.items():
        sidecar = {"Port": port + 100, "Proxy": {"Upstreams": [{"DestinationName": "orders", "LocalBindPort": port}]}}
        buyer = {"Name": "buyer", "ID": f"buyer-{port}", "Connect": {"SidecarService": sidecar}}
        asked(host, "/v1/agent/service/register", "-X", "PUT", "-d", json.dumps(buyer))
        host.start(*LICTOR, *command, "-sidecar-for", f"buyer-{port}", env=shell)
    nomad("job", "run", "-var", "version=old", "orders.hcl")
    wait_until(lambda: all(curl(host, f"http://127.0.0.1:{port}/0") == "old" for port in callers))
    results = host.directory / "results"
    with results.open("a") as output:
        for port in callers:
            host.start(sys.executable, "-I", deployed_app.__file__, "load", f"127.0.0.1:{port}", "3", stdout=output)
    nomad("job", "run", "-var", "version=new", "orders.hcl")
    wait_until(lambda: "complete" in nomad("job", "allocs", "orders"))
    counts = Counter(results.read_text().splitlines())
    print("responses during the rolling update:", dict(counts))
    assert counts.keys() == {"old", "new"}


def a_denial_ends_a_feed(host: Host, nomad: Callable[..., str], shell: dict[str, str]) -> None:
    """Deny one of two instances that read from an Envoy with its default drain time, and that send nothing."""

    def reads(port: str) -> bool:
        return bool(host.run(sys.executable, "-Ic", READER, port, "once", check=False).stdout)

    host.run(*LICTOR, "intentions", "create", "reader", "feed", env=shell)
    nomad("job", "run", "feed.hcl")
    readers = {}
    for port in ("7003", "7004"):
        upstream = {"DestinationName": "feed", "LocalBindPort": int(port)}
        sidecar = {"Port": int(port) + 100, "Proxy": {"Upstreams": [upstream]}}
        reader = {"Name": "reader", "ID": port, "Connect": {"SidecarService": sidecar}}
        asked(host, "/v1/agent/service/register", "-X", "PUT", "-d", json.dumps(reader))
        host.start(*LICTOR, "connect", "-sidecar-for", port, env=shell)
        wait_until(partial(reads, port))
    for port in ("7003", "7004"):
        with (output := host.directory / port).open("w") as file:
            readers[port] = host.start(sys.executable, "-Ic", READER, port, stdout=file)
        wait_until(output.read_text)
    denial = host.run(
        *LICTOR, "intentions", "create", "-deny", "-confirm-within=30s", "reader:7003", "feed", env=shell
    )
    assert "Enforced on 1 proxy" in denial.stdout + denial.stderr
    wait_until(lambda: readers["7003"].poll() is not None)
    assert (reads("7003"), reads("7004"), readers["7004"].poll()) == (False, True, None)


def stays_healthy(host: Host, answers: Path) -> None:
    """Ask for the checks once, and then each second for `HELD_S`; calls are answered to the end."""
    # Nomad's checks of its own agent are critical until their first run, which may come after the deployment.
    wait_until(lambda: {check["Status"] for check in asked(host, "/v1/health/state/any")} == {"passing"})
    until = time.monotonic() + HELD_S
    while True:
        checks = asked(host, "/v1/health/state/any")
        assert {check["Status"] for check in checks} == {"passing"}, checks
        if time.monotonic() >= until:
            break
        time.sleep(1)
    answered = answers.stat().st_size
    wait_until(lambda: answers.stat().st_size > answered)


@pytest.mark.timeout(600 + HELD_S)
def test_nomad_runs_a_job_with_sidecars_exposed_paths_and_gateways() -> None:
    if not NOMAD:
        pytest.skip("NOMAD_PROGRAM names no program")
    if not PLUGINS.is_dir():
        pytest.skip(f"{PLUGINS} has no network plugins (Debian: containernetworking-plugins)")
    need_envoy()
    with Network() as network:
        host = network.add("n")  # short: the path of a Unix socket has at most 108 bytes
        here = host.directory
        (here / "pages").mkdir()
        for name in ("health", "metrics"):
            (here / "pages" / name).write_text(name)
        (here / "bin").mkdir()
        for name in ("lictor", "consul"):  # Nomad runs `consul connect envoy`
            (here / "bin" / name).symlink_to(Path(sys.executable).parent / "lictor")
        plugin = here / "cni" / "consul-cni"
        plugin.parent.mkdir()
        plugin.write_text(f"#!/bin/sh\nexec {sys.executable} -P -m cli.redirect.cni\n")
        plugin.chmod(0o755)
        shell = environment() | {
            "CONSUL_HTTP_TOKEN": TOKEN,
            "NOMAD_ADDR": f"http://{host.address}:4646",
            "HOME": str(here),
        }
        shell["PATH"] = f"{here / 'bin'}:{shell['PATH']}"

        def filled(text: str) -> str:
            for name, value in {
                "ON_THE_HOST": GATEWAY % "", "ON_THE_BRIDGE": GATEWAY % '"-http-addr", "unix://HERE/http.sock"',
                "WITH_DEFAULT_DRAIN": SIDECAR.replace('"--drain-time-s", "1", ', ""),
                "SIDECAR": SIDECAR, "ENVOY": find_binary(""), "PYTHON": sys.executable, "CART": CART,
                "DEPLOYED_APP": deployed_app.__file__,
                "ADDRESS": host.address, "TOKEN": TOKEN, "HERE": str(here),
            }.items():  # fmt: skip
                text = text.replace(name, value)
            return text

        def nomad(*words: str, check: bool = True) -> str:
            return host.run(NOMAD, *words, env=shell, cwd=here, check=check).stdout

        jobs = {"job.hcl": JOB, "orders.hcl": ROLLING_JOB, "feed.hcl": FEED_JOB, "feed.py": FEED}
        for name, text in {"acl.hcl": ACL, "nomad.hcl": AGENT, **jobs}.items():
            (here / name).write_text(filled(text))
        with (here / "log").open("w") as log:
            options: dict[str, Any] = {"env": shell, "cwd": here, "stdout": log, "stderr": log}
            host.start(*LICTOR, "agent", "-dev", "-config-file", "acl.hcl", **options)
            wait_until(host.agent_is_ready)
            host.start(*OWN_PROCESSES, *OWN_NETWORKS, NOMAD, "agent", "-config", "nomad.hcl", **options)
            wait_until(lambda: " ready" in nomad("node", "status", check=False))
            nomad("setup", "consul", "-y", "-jwks-url", f"{shell['NOMAD_ADDR']}/.well-known/jwks.json")
            host.start(sys.executable, "-m", "http.server", "9003", "--directory", str(here / "pages"))
            legacy = {"Node": "legacy", "Address": host.address, "Service": {"Service": "legacy", "Port": 9003}}
            asked(host, "/v1/catalog/register", "-X", "PUT", "-d", json.dumps(legacy))
            for pair in (("web", "api"), ("cart", "api"), ("edge", "api"), ("edge", "legacy")):
                host.run(*LICTOR, "intentions", "create", *pair, env=shell)
            try:
                nomad("job", "run", "job.hcl")  # returns when its deployment is healthy, or has failed
                assert "b'health'" in host.run("sh", "-c", f"cat {here}/a/*/alloc/logs/web.stdout.0").stdout
                exposed = [
                    (path["Path"], f"{host.address}:{path['ListenerPort']}")
                    for service in asked(host, "/v1/agent/services").values()
                    for path in service.get("Proxy", {"Expose": {}})["Expose"].get("Paths", ())
                ]
                assert sorted(path for path, _ in exposed) == ["/health", "/metrics"]
                for path, address in exposed:
                    assert host.run("curl", "-s", f"http://{address}{path}").stdout == path[1:]
                    other = host.run("curl", "-s", "-o", os.devnull, "-w", "%{http_code}", f"http://{address}/")
                    assert other.stdout == "404"
                wait_until(lambda: curl(host, f"http://{host.address}:8088/health") == "health")
                wait_until(lambda: curl(host, f"http://{host.address}:8089/health") == "health")  # both gateways
                transparent_proxy_follows_the_mesh(host, *here.glob("a/*/alloc/logs/cart.stdout.0"))
                (mesh,) = asked(host, "/v1/catalog/service/mesh-gateway")
                url = "https://{ServiceAddress}:{ServicePort}/".format(**mesh)
                wait_until(lambda: "unrecognized name" in host.run("curl", "-sS", url, check=False).stderr)  # no SNI
                (answers,) = here.glob("a/*/alloc/logs/web.stdout.0")
                stays_healthy(host, answers)
                a_rolling_update_fails_no_request(host, nomad, shell)
                a_denial_ends_a_feed(host, nomad, shell)
            except AssertionError:
                print((here / "log").read_text()[-8000:])
                print(*(path.read_text()[-2000:] for path in here.glob("a/*/alloc/logs/connect-*.0")), sep="\n")
                raise
            finally:
                for job in ("shop", "orders", "feed"):
                    nomad("job", "stop", "-detach", "-no-shutdown-delay", job, check=False)
                states = ("alloc", "status", "-t", "{{range .}}{{.ClientStatus}} {{end}}")
                wait_until(lambda: not {"pending", "running"} & set(nomad(*states, check=False).split()))
                wait_until(lambda: not any("_nomad-task" in id for id in asked(host, "/v1/agent/services")))

"""A gateway set up with Consul's commands and files, through a symlink named ``consul``.

The first test follows HashiCorp's tutorial for VMs ("Access services in your mesh"). The second follows one of
Consul's own tests: two listeners, with intentions that allow one's service and deny the other's.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from cli.commands.demo.stage import app
from cli.local.cluster.ports import free_ports
from tests.support.nodes.processes import Mesh, need, running
from tests.support.promises import wait_until

pytestmark = pytest.mark.external

TUTORIAL = """
openssl genrsa -out site.key 4096
openssl req -new -key site.key -out site.csr -config site.cnf
openssl x509 -req -days 3650 -in site.csr -signkey site.key -out site.crt
tee certificate.hcl > /dev/null << EOT
Kind = "inline-certificate"
Name = "site-certificate"

Certificate = <<EOF
`cat site.crt`
EOF

PrivateKey = <<EOF
`cat site.key`
EOF
EOT
consul config write certificate.hcl
consul config write gateway.hcl
consul config write route.hcl
consul config write intention.hcl
"""
REQUEST = """
[req]
default_bit = 4096
distinguished_name = of_site
prompt = no

[of_site]
countryName  = US
commonName   = coffee.example
"""
GATEWAY = """
Kind = "api-gateway"
Name = "way-in"

// Where clients come in
Listeners = [
    {
        Port = %d
        Name = "secure"
        Protocol = "http"
        TLS = {
            Certificates = [
                {
                    Kind = "inline-certificate"
                    Name = "site-certificate"
                }
            ]
        }
    }
]
"""
ROUTE = """
Kind = "http-route"
Name = "coffee-route"

Rules = [
  {
    Matches = [{ Path = { Match = "prefix", Value = "/" } }]
    Services = [{ Name = "coffee", Weight = 100 }]
  }
]

Parents = [{ Kind = "api-gateway", Name = "way-in", SectionName = "secure" }]
"""
INTENTION = """
      Kind = "service-intentions"
      Name = "coffee"
      Sources = [{ Name = "way-in", Action = "allow" }]
"""


@pytest.fixture
def consul(lictor: Mesh, tmp_path: Path) -> dict[str, str]:
    """The environment of a shell in which ``consul`` is typed."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "consul").symlink_to(Path(sys.executable).parent / "lictor")
    environment = lictor.environment()
    return {**environment, "PATH": f"{tmp_path}/bin:{environment['PATH']}", "CONSUL_HTTP_ADDR": lictor.hosts[0]}


def code(url: str, *flags: str) -> str:
    """Return the status with which a client outside is answered."""
    command = ["curl", "--silent", "--insecure", "--max-time", "10", "-o", "/dev/null", "-w", "%{http_code}"]
    return subprocess.run([*command, *flags, url], capture_output=True, text=True, check=False).stdout


def test_consuls_vm_tutorial_sets_up_https(lictor: Mesh, consul: dict[str, str], tmp_path: Path) -> None:
    need("openssl", "curl")
    port, listener = free_ports(8080, 2)
    files = {"site.cnf": REQUEST, "gateway.hcl": GATEWAY % listener, "route.hcl": ROUTE, "intention.hcl": INTENTION}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    subprocess.run(["sh", "-ec", TUTORIAL], env=consul, cwd=tmp_path, check=True)
    flags = ["-gateway", "api", "-register", "-service", "way-in", "-token=8f2c0f5c-6d3e-4b8e-9a58-1f0c3f9d7a10"]
    command = ["consul", "connect", "envoy", *flags, "-envoy-binary", "/usr/bin/envoy", "--", "-l", "info"]
    with running([sys.executable, app("echo_server")], env=lictor.environment({"PORT": str(port)})):
        lictor.stand("coffee", "coffee-1", port=port)
        with running(["sh", "-c", 'exec "$@"', "sh", *command], env=consul, cwd=tmp_path):
            to = ("--resolve", f"coffee.example:{listener}:127.0.0.1")
            wait_until(lambda: code(f"https://coffee.example:{listener}/", *to) == "200")


TWO_LISTENERS = """
consul config write - << EOF
kind = "api-gateway"
name = "two-ways"
listeners = [
  { name = "first", port = %d, protocol = "http" },
  { name = "second", port = %d, protocol = "http" }
]
EOF
consul config write - << EOF
kind = "http-route"
name = "to-tea"
rules = [{ services = [{ name = "tea" }] }]
parents = [{ name = "two-ways", sectionName = "first" }]
EOF
consul config write - << EOF
kind = "http-route"
name = "to-milk"
rules = [{ services = [{ name = "milk" }] }]
parents = [{ name = "two-ways", sectionName = "second" }]
EOF
consul config write - << EOF
kind = "service-intentions"
name = "tea"
sources { name = "two-ways" action = "allow" }
EOF
consul config write - << EOF
kind = "service-intentions"
name = "milk"
sources { name = "two-ways" action = "deny" }
EOF
"""


def test_two_listeners_with_an_allowed_and_a_denied_service(
    lictor: Mesh, consul: dict[str, str], tmp_path: Path
) -> None:
    need("curl")
    port, first, second = free_ports(8080, 3)
    subprocess.run(["sh", "-ec", TWO_LISTENERS % (first, second)], env=consul, check=True)
    (tmp_path / "way.hcl").write_text('service { name = "two-ways" id = "ways-1" kind = "api-gateway" tags = ["a"] }')
    subprocess.run(["consul", "services", "register", "way.hcl"], env=consul, cwd=tmp_path, check=True)
    command = ["consul", "connect", "envoy", "-proxy-id", "ways-1"]
    with running([sys.executable, app("echo_server")], env=lictor.environment({"PORT": str(port)})):
        for name in ("tea", "milk"):
            lictor.stand(name, f"{name}-1", port=port)
        with running(["sh", "-c", 'exec "$@"', "sh", *command], env=consul):
            wait_until(lambda: code(f"http://127.0.0.1:{first}/") == "200")
            wait_until(lambda: code(f"http://127.0.0.1:{second}/") == "403")
        assert lictor.api().get("/v1/agent/service/ways-1").json()["Tags"] == ["a"]

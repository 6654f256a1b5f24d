"""The cluster of the installation guide."""

from tests.support.system.machines import Machines

HOSTS = ("server-1", "server-2", "server-3", "web", "api")


def check_calls(machines: Machines) -> None:
    web = machines.by_name["web"]
    for port in (21000, 80):
        assert web.wait_for(f"curl -fsS --max-time 10 localhost:{port}") == "Hello from api\n"
    assert web.wait_for("getent hosts api.service.consul").split()[0] == machines.by_name["api"].host.address

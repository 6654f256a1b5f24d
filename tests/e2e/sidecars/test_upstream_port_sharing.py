"""Several sidecars use the same fixed upstream port: jobs in turn, and instances of a service together."""

import http.client
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

from cli.api.client import Api
from tests.e2e.upgrades.test_mixed_agents import HttpEcho
from tests.hosts.cluster import wait_until
from tests.support.apps.threads import serving_http
from tests.support.nodes.dev_agent import LICTOR, dev_agent
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow

JOB = """
import http.client
connection = http.client.HTTPConnection("127.0.0.1", {})
connection.request("POST", "/", b"hello")
print(connection.getresponse().status)
"""


class Host:
    def __init__(self, address, directory):
        self.api = Api(address)
        self.directory = directory

    def register(self, name, instance, local_port, app_port=0, **upstream):
        upstreams = [{"DestinationName": "db", "LocalBindPort": local_port, **upstream}] if local_port else []
        sidecar = {"Port": free_ports(1)[0], "Proxy": {"Upstreams": upstreams}}
        definition = {"Name": name, "ID": instance, "Port": app_port, "Connect": {"SidecarService": sidecar}}
        self.api.put("/v1/agent/service/register", definition)

    def command(self, instance, *arguments):
        return [*LICTOR, "connect", "-http-addr", self.api.address, "-sidecar-for", instance, *arguments]

    def run(self, instance, *arguments):
        command = self.command(instance, *arguments)
        return subprocess.run(command, capture_output=True, text=True, timeout=3 * PATIENCE_S, check=False)

    def run_job(self, instance, port):
        return self.run(instance, "--", sys.executable, "-c", JOB.format(port))

    @contextmanager
    def sidecar(self, instance, *flags):
        log = self.directory / f"{instance}.log"
        command = self.command(instance, "-drain", "0", *flags)
        with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                wait_until(lambda: "is ready" in log.read_text() or process.poll() is not None)
                assert process.poll() is None, log.read_text()
                yield
            finally:
                process.terminate()


def responds(port):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
        try:
            connection.request("POST", "/", b"hello")
            return connection.getresponse().status == 200
        except OSError:
            return False


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    directory = tmp_path_factory.mktemp("host")
    with dev_agent(directory) as address, serving_http(HttpEcho) as app_port:
        host = Host(address, directory)
        host.api.put("/v1/connect/intentions/exact", {"Action": "allow"}, {"source": "*", "destination": "db"})
        host.register("db", "db", 0, app_port)
        with host.sidecar("db"):
            wait_until(lambda: host.api.get("/v1/health/connect/db", {"passing": "true"}).json())
            yield host


def test_jobs_take_turns_in_any_order(host):
    (port,) = free_ports(1)
    for name in ("backup", "report", "daemon"):
        host.register(name, name, port)
    for name in ("report", "backup", "report"):
        done = host.run_job(name, port)
        assert done.stdout == "200\n", done.stderr
    assert "belongs to the upstream db of backup" in host.run("daemon").stderr


def test_a_job_does_not_get_the_port_of_an_app_that_outlives_its_sidecar(host):
    (port,) = free_ports(1)
    host.register("worker", "worker", port)
    host.register("cron", "cron", port)
    with host.sidecar("worker"):
        wait_until(lambda: responds(port))
    assert "belongs to the upstream db of worker" in host.run_job("cron", port).stderr


def test_the_next_instance_of_a_service_takes_the_port_over(host):
    (port,) = free_ports(1)
    host.register("web", "blue", port)
    host.register("web", "green", port)
    host.register("web", "elsewhere", port, Datacenter="dc2")
    with ExitStack() as blue, ExitStack() as green:
        blue.enter_context(host.sidecar("blue"))
        assert "Address already in use" in host.run("elsewhere").stderr
        green.enter_context(host.sidecar("green", "-workers", "2"))
        wait_until(lambda: responds(port))
        blue.close()
        wait_until(lambda: responds(port))
        blue.enter_context(host.sidecar("blue"))
        green.close()
        wait_until(lambda: responds(port))

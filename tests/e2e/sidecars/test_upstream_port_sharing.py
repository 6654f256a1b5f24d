"""Several sidecars use the same fixed upstream port: jobs in turn, and instances of a service together."""

from contextlib import ExitStack

import pytest

from tests.hosts.cluster import wait_until
from tests.support.apps.echoes import HttpEcho
from tests.support.apps.threads import serving_http
from tests.support.nodes.dev_agent import dev_agent
from tests.support.ports import free_ports
from tests.support.sidecars.port_sharing import Host, responds

pytestmark = pytest.mark.slow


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

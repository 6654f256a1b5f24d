"""A host whose sidecars share an upstream port."""

import http.client
import subprocess
import sys
from contextlib import closing, contextmanager

from cli.api.client import Api
from tests.hosts.cluster import wait_until
from tests.support.nodes.dev_agent import LICTOR
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S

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

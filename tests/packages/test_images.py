"""The container images, under Podman."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.config.trusted_network import VARIABLE
from tests.hosts.cluster import wait_until
from tests.packages.images import Podman, built_images, curl, is_open, network_of
from tests.support.plugins.isolation import host_network
from tests.support.system.hosts import Network

SERVERS = ("consul-1", "consul-2", "consul-3")
SERVER = ("agent", "-server", "-bootstrap-expect=3", "-client=0.0.0.0", "-retry-join=consul-1", "-ui")


@pytest.fixture(scope="module")
def podman(debian: Path, packages: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Podman]:
    with host_network(), built_images(debian, packages, tmp_path_factory.mktemp("podman")) as run:
        yield run


def test_the_default_image_keeps_its_interface(podman: Podman) -> None:
    assert "Lictor" in podman("run", "--rm", "--network=none", "lictor", "version")
    script = "id -un && pwd && command -v nft ip ss nsenter >/dev/null && nft --version && ip -V && ss -V"
    assert podman("run", "--rm", "--network=none", "--entrypoint=sh", "lictor", "-c", script).startswith(
        "lictor\n/var/lib/lictor\n"
    )


def test_the_default_command_is_a_development_agent_that_warns(podman: Podman) -> None:
    with Network() as network:
        host, user = network.add("dev"), network.add("user")
        podman("run", "-d", "--name=dev", network_of(host), "consul")
        wait_until(lambda: ":8300" in curl(user, "-H", "Host: consul:8500", f"{host.address}:8500/v1/status/leader"))
        assert "the API is exposed to the network without ACLs" in podman("logs", "dev")
        podman("stop", "dev")
        assert podman("inspect", "--format={{.State.ExitCode}}", "dev").strip() == "0"


def test_three_servers_run_from_a_compose_style_setup(podman: Podman, tmp_path: Path) -> None:
    local = {"acl": {"enabled": True, "default_policy": "deny"}, "ports": {"grpc": 8502, "dns": 53}}
    (tmp_path / "web.json").write_text('{"node_meta": {"mounted": "yes"}}')
    with Network() as network:
        hosts, user = {name: network.add(name) for name in SERVERS}, network.add("user")
        variables = {"CONSUL_LOCAL_CONFIG": json.dumps(local), "CONSUL_BIND_INTERFACE": "eth0", VARIABLE: "1",
                     "CONSUL_ALLOW_PRIVILEGED_PORTS": "yes"}  # fmt: skip

        def start(name: str) -> None:
            podman(
                *("run", "-d", f"--name={name}", f"--hostname={name}", network_of(hosts[name])),
                *(f"--add-host={other}:{host.address}" for other, host in hosts.items()),
                *(f"--env={key}={value}" for key, value in variables.items()),
                *(f"--volume={name}:/consul/data", f"--volume={tmp_path}/web.json:/consul/config/web.json:ro"),
                *("consul", *SERVER),
            )

        for name in SERVERS:
            start(name)
        api = f"{hosts['consul-2'].address}:8500/v1"
        wait_until(lambda: curl(user, f"{api}/status/peers").count(":8300") == 3)
        wait_until(lambda: ":8300" in curl(user, f"{api}/status/leader"))
        token = json.loads(curl(user, "-X", "PUT", f"{api}/acl/bootstrap"))["SecretID"]
        consul = ("exec", f"--env=CONSUL_HTTP_TOKEN={token}", "consul-1", "consul")
        podman(*consul, "kv", "put", "greeting", "hello")
        assert "mounted" in curl(user, "-H", f"X-Consul-Token: {token}", f"{api}/agent/self")
        wait_until(lambda: all(is_open(user, hosts["consul-2"], port) for port in (53, 8502)))
        assert podman("exec", "consul-1", "stat", "-c", "%u:%g", "/consul/data/cluster.toml").strip() == "100:1000"

        podman("stop", "consul-1")
        podman("rm", "consul-1")
        start("consul-1")  # a new container on the old volume
        value = f"{hosts['consul-1'].address}:8500/v1/kv/greeting?raw"
        wait_until(lambda: curl(user, "-H", f"X-Consul-Token: {token}", value) == "hello")
        from_another_container = (
            "run",
            "--rm",
            network_of(user),
            f"--env=CONSUL_HTTP_ADDR={api.removesuffix('/v1')}",
        )
        assert podman(*from_another_container, "consul", "kv", "get", f"-token={token}", "greeting") == "hello\n"
        podman("rm", "--force", "--time=0", *SERVERS)

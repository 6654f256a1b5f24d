"""``lictor connect -container`` with rootless Podman, and ``-netns``."""

import shutil
import signal
import sys
from collections.abc import Iterator

import pytest

from tests.hosts.cluster import LICTOR, host_cluster, wait_until
from tests.hosts.users import NOBODY, Sidecar, User
from tests.support.nodes.processes import need
from tests.support.system.podman import PODMAN_SETTINGS


@pytest.fixture(scope="module")
def user() -> Iterator[User]:
    """A user who can run containers from the directory ``rootfs``, which has BusyBox."""
    need("busybox", "crun", "curl", "newuidmap", "podman", "setpriv")
    with host_cluster(servers=1, clients=0) as cluster:
        cluster.start()
        user = User(cluster, "server-1", NOBODY)
        ranges = cluster.network.directory / "subuid"
        ranges.write_text("nobody:3000000:65536\n")
        # These mounts exist only for one command. crun needs the last one, which `ip netns exec` has hidden.
        mounts = (
            'mount --bind "$0" /etc/subuid && mount --bind "$0" /etc/subgid'
            ' && mount -r -t cgroup2 none /sys/fs/cgroup && exec "$@"'
        )
        user.prefix = ("sh", "-c", mounts, str(ranges), *user.prefix)
        user.environment |= {"XDG_RUNTIME_DIR": f"{user.home}/run", "XDG_CONFIG_HOME": f"{user.home}/config"}
        user.run("mkdir", "-p", "-m", "700", "run", "config/containers")
        for name, text in PODMAN_SETTINGS.items():
            (user.home / "config/containers" / name).write_text(text)
        user.run("sh", "-c", f"mkdir -p rootfs/bin && cp {shutil.which('busybox')} rootfs/bin")
        user.run("rootfs/bin/busybox", "--install", "rootfs/bin")
        cluster.wait_ready()
        try:
            yield user
        finally:
            user.run("podman", "rm", "--all", "--force", "--time=0", check=False)


def _run_container(user: User, name: str, network: str = "none") -> None:
    serve = f"mkdir -p /{name}; echo {name} >/{name}/index.html; exec timeout 600 httpd -f -p 8080 -h /{name}"
    rootfs = f"{user.home}/rootfs"
    user.run("podman", "run", "-d", f"--name={name}", f"--network={network}", "--rootfs", rootfs, "sh", "-c", serve)


def _statuses(user: User, name: str) -> set[str]:
    return {check["Status"] for check in user.checks(name)}


def test_containers_call_each_other_by_name_and_survive_a_restart(user: User) -> None:
    def call(source: str, host: str) -> str:
        return user.run("podman", "exec", source, "wget", "-qO-", f"http://{host}/", check=False).stdout.strip()

    for name, other in (("red", "blue"), ("blue", "red")):
        _run_container(user, name)
        user.register(name, 8080, Check={"HTTP": "http://localhost:8080/", "Interval": "1s"})
        user.allow(name, other)
    red = Sidecar(user, "red", "-container", "red", "-workers", "2", "-upstreams", "blue")
    blue = Sidecar(user, "blue", "-container", "podman:blue")
    red.wait_for()
    blue.wait_for()
    user.wait_healthy("red", "blue")
    assert call("red", "blue.service.consul") == "blue"
    assert call("blue", "red.service.consul") == "red"

    red.process.send_signal(signal.SIGUSR2)
    red.wait_for("is the sidecar now")
    user.run("podman", "stop", "--time=0", "red")
    wait_until(lambda: any("not attached to container red" in check["Output"] for check in user.checks("red")))
    wait_until(lambda: _statuses(user, "red") == {"critical"})
    user.run("podman", "start", "red")
    wait_until(lambda: _statuses(user, "red") == {"passing"})
    assert call("red", "blue.service.consul") == "blue"
    assert call("red", "127.0.0.1:21000") == "blue", "the declared upstream has moved to the new namespace"
    wait_until(lambda: call("blue", "red.service.consul") == "red")

    user.revoke("red", "blue")
    wait_until(lambda: call("red", "blue.service.consul") == "")
    processes = blue.processes()
    blue.process.kill()
    wait_until(lambda: not any(process.is_running() and process.status() != "zombie" for process in processes))
    assert call("blue", "red.service.consul") == "", "without its sidecar, a container has no network"


def test_a_target_that_cannot_be_used_is_rejected(user: User) -> None:
    user.register("other")
    _run_container(user, "shared", network="host")
    for arguments, expected in (
        (("-container", "missing"), "cannot find container missing"),
        (("-container", "shared"), "uses the host's network"),
        (("-netns", "/etc/passwd"), "is not a network namespace"),
    ):
        done = user.run(*LICTOR, "connect", "-service-id", "other-1", *arguments, check=False)
        assert done.returncode == 1
        assert expected in done.stderr


def test_a_namespace_with_a_network_is_isolated(user: User) -> None:
    root = User(user.cluster, "server-1", 0)
    inside, outside = user.cluster.network.add("app"), user.host
    inside.start(sys.executable, "-m", "http.server", "8080", cwd=inside.directory)
    outside.start(sys.executable, "-m", "http.server", "8081", cwd=inside.directory)
    datagram = f"import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'', ('{outside.address}', 9))"
    wait_until(lambda: outside.run("curl", "-s", f"{inside.address}:8080", check=False).returncode == 0)
    inside.run(sys.executable, "-c", datagram)

    root.register("legacy", 8080)
    root.allow("legacy", "legacy")
    sidecar = Sidecar(root, "legacy", "-netns", f"/run/netns/{inside.space}").wait_for()
    assert "its traffic through eth0 is now blocked" in sidecar.log.read_text()
    root.wait_healthy("legacy")
    inside.run("curl", "-fsS", "http://legacy.service.consul/")
    inside.run("curl", "-fsS", f"{outside.address}:8081")  # the sidecar passes it on
    assert outside.run("curl", "-s", "-m", "0.5", f"{inside.address}:8080", check=False).returncode == 28
    assert inside.run(sys.executable, "-c", datagram, check=False).returncode == 1

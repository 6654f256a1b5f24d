"""A real Kubernetes cluster of two nodes, and a host beside it, in namespaces of their own.

The nodes run in a user namespace and see cgroups read-only, so they cannot change this machine, and resource limits
do not apply. Only the nodes and the host can reach each other. Everything ends with the first process of the PID
namespace, which exits when this process does.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Any, NamedTuple

import psutil

from tests.kubernetes.images import PAUSE, ROOT, write_images
from tests.support import promises

PROGRAMS = Path("/opt/kubernetes")
"""Where ``.ci/install.sh`` puts conda-forge's programs (``env``) and Debian's (``deb``)."""


class Node(NamedTuple):
    """A node, with its own network, kubelet, kube-proxy and containerd."""

    name: str
    address: str
    pod_network: str


FIRST = Node("node-1", "10.89.0.1", "10.88.0.0/24")
"""It also runs the control plane and the cluster's DNS, and shares its mounts with the host."""
SECOND = Node("node-2", "10.89.0.3", "10.88.1.0/24")
NODES = (FIRST, SECOND)
NODE_IP = FIRST.address
HOST_IP = "10.89.0.2"
SERVICE_NETWORK = "10.96.0.0/16"
FIRST_ID, ID_COUNT = 100000, 65536
"""The machine's user IDs that the node's are mapped to."""
API_PORT = 6443
PATIENCE_S = 180.0
_PATH = f"{PROGRAMS}/env/bin:{PROGRAMS}/deb/usr/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_READ_ONLY_CGROUPS = 'for m in $(findmnt -rno TARGET -t cgroup,cgroup2); do mount -o remount,bind,ro "$m"; done'
_HOLD = "echo ready; cat"


def missing_programs() -> list[str]:
    """Return the programs that a cluster needs and this machine lacks."""
    names = ("kubelet", "kube-apiserver", "kubectl", "helm", "etcd", "coredns", "containerd", "busybox", "nft", "ip")
    return [name for name in names if shutil.which(name, path=_PATH) is None]


def wait_for[T](condition: Callable[[], T], what: str, timeout_s: float = PATIENCE_S) -> T:
    """Return the first true result of a condition. A failed assertion or command counts as false."""
    return promises.wait_until(condition, timeout_s, what=what, ignoring=(AssertionError,))


def _run(command: list[str], stdin: str = "", *, check: bool = True) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    assert not (check and done.returncode), f"{command[-8:]}: {done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done


def _network_script(address: str, gateway: str) -> str:
    commands = ["link set lo up", f"address add {address}/24 dev eth0", "link set eth0 up"]
    commands.append(f"route add default via {gateway}")
    commands += [f"route add {node.pod_network} via {node.address}" for node in NODES if node.address != address]
    return "; ".join(f"ip {command}" for command in commands)


class Cluster:
    """Use `running_cluster`. The logs of the node's programs are in ``directory``."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack, self._state = directory, stack, directory / "node"
        self._programs: dict[str, subprocess.Popen[Any]] = {}
        self._state.mkdir()
        os.chown(self._state, FIRST_ID, FIRST_ID)
        (home := directory / "host").mkdir()
        for name in ("examples", "packaging"):  # the manual's commands run in a checkout
            (home / name).symlink_to(ROOT / name)
        users = self._hold(
            ["unshare", "--mount", "bash", "-ec", f"{_READ_ONLY_CGROUPS}; exec unshare -U sh -c '{_HOLD}'"]
        )
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{users.pid}/{name}").write_text(f"0 {FIRST_ID} {ID_COUNT}\n")
        unshare = ["unshare", "--net", "--mount", "--pid", "--uts", "--ipc", "--fork", "--mount-proc"]
        first = self._hold(
            ["nsenter", f"-t{users.pid}", "-U", "-m", "-S0", "-G0", *unshare, "bash", "-c", f"{_HOLD}; :"]
        )
        (self._first,) = psutil.Process(first.pid).children()
        stack.callback(self._stop)
        self._holders = {FIRST: self._first}
        self._holders[SECOND] = self._unshare(SECOND.name, "--mount", "--ipc")
        self._host = self._unshare("host-1")
        self.on_host = ["nsenter", f"-t{self._host.pid}", "-n", "-m", "-p", "-u", "env", f"--chdir={home}"]
        """The prefix of a command that runs on the host, as this machine's root, with lictor, kubectl and helm."""
        self.on_host += [
            "-i",
            f"KUBECONFIG={self._state}/super-admin.conf",
            f"HOME={home}",
            f"LICTOR_DATA_DIR={home}/lictor",
        ]
        self.on_host += [f"PATH={Path(sys.executable).parent}:{_PATH}"]

    def _on(self, node: Node) -> list[str]:
        """Return the prefix of a command that runs on a node."""
        enter = ["nsenter", f"-t{self._holders[node].pid}", "-U", "-n", "-m", "-p", "-u", "-i", "-S0", "-G0"]
        variables = [f"KUBECONFIG={self._state}/super-admin.conf", f"HOME={self._state}", f"PATH={_PATH}"]
        return [*enter, "env", f"--chdir={self._state}", "-i", *variables]

    def _unshare(self, hostname: str, *flags: str) -> psutil.Process:
        """Create the namespaces of another machine, and return a process in them."""
        command = ["unshare", "--net", "--uts", *flags, "sh", "-c", f"hostname {hostname}; {_HOLD}"]
        return psutil.Process(self._hold([*self._on(FIRST), *command]).pid).children()[0]

    def _hold(self, command: list[str]) -> subprocess.Popen[str]:
        """Start a process that keeps namespaces alive until its standard input closes."""
        process = self._stack.enter_context(subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True))
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n", f"cannot create namespaces: {command}"
        return process

    def _stop(self) -> None:
        with suppress(psutil.NoSuchProcess):
            self._first.kill()
        for process in self._programs.values():
            process.wait()

    def node(self, *command: str, on: Node = FIRST) -> str:
        """Run a command on a node, and return its output."""
        return _run([*self._on(on), *command]).stdout

    def host(self, *command: str, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command on the host."""
        return _run([*self.on_host, *command], stdin, check=check)

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        """Run kubectl as an administrator, and return its output."""
        return self.host("kubectl", *arguments, stdin=stdin).stdout

    def restart_api_server(self) -> None:
        """Kill the API server, and start it again."""
        self._kill(f"kube-apiserver-{API_PORT}")
        self._start_api_server(API_PORT)

    @contextmanager
    def second_api_server(self) -> Iterator[str]:
        """Yield kubectl's context for another cluster, which has only an API server."""
        port, admin = API_PORT + 1, "--user=kubernetes-super-admin"
        self._start_api_server(port)
        server = (f"--server=https://{NODE_IP}:{port}", f"--certificate-authority={self._state}/pki/ca.crt")
        self.kubectl("config", "set-cluster", "second", *server)
        self.kubectl("config", "set-context", "second", "--cluster=second", admin)
        try:
            yield "second"
        finally:
            self._kill(f"kube-apiserver-{port}")

    def _kill(self, name: str) -> None:
        psutil.Process(self._programs[name].pid).children()[0].kill()
        self._programs[name].wait()

    def _start(self, *command: str, name: str = "", on: Node = FIRST) -> None:
        name = name or f"{command[0]}-{on.name}"
        with (self.directory / f"{name}.log").open("a") as log:
            self._programs[name] = subprocess.Popen(
                [*self._on(on), *command], stdin=DEVNULL, stdout=log, stderr=STDOUT
            )

    def _write(self, name: str, content: object) -> str:
        (self._state / name).write_text(content if isinstance(content, str) else json.dumps(content))
        (self._state / name).chmod(0o755)
        return str(self._state / name)

    def boot(self) -> None:
        """Start all programs, and return once pods can run."""
        self._connect()
        self._start_control_plane()
        for node in NODES:
            self._start_runtime(node)
        self.build_images(write_images)
        for node in NODES:
            self._start_node(node)
        self._start_dns()
        binding = ("--clusterrole=system:kubelet-api-admin", "--user=kube-apiserver-kubelet-client")
        self.kubectl("create", "clusterrolebinding", "kubelet-api", *binding)

        def is_ready() -> bool:
            self.kubectl("get", "serviceaccount", "default")
            return not any(self.kubectl("get", "node", node.name, "-o=jsonpath={.spec.taints}") for node in NODES)

        wait_for(is_ready, "the nodes")

    def _connect(self) -> None:
        """Connect the nodes to a bridge on the host, and route each pod network to its node."""
        host_pid = (
            Path(f"/proc/{self._host.pid}/status").read_text().partition("NSpid:")[2].split("\n")[0].split()[-1]
        )
        bridge = "ip link add eth0 address 02:00:00:00:00:01 type bridge; echo 0 >/proc/sys/net/ipv4/ip_forward"
        self.host("sh", "-ec", f"{bridge}; {_network_script(HOST_IP, NODE_IP)}")
        for node in NODES:
            script = f"""
                hostname {node.name}; mount --make-rshared /
                for directory in /run /var/log /var/lib; do mount -t tmpfs -o mode=755 tmpfs $directory; done
                echo 1 >/proc/sys/net/ipv4/ip_forward
                ip link add eth0 type veth peer name {node.name} netns {host_pid}
                {_network_script(node.address, HOST_IP)}
            """
            self.node("sh", "-ec", script, on=node)
            self.host("ip", "link", "set", node.name, "master", "eth0", "up")

    def _start_control_plane(self) -> None:
        version, api = self.node("kubeadm", "version", "-o=short").strip(), {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        documents = [
            {
                "kind": "InitConfiguration",
                "localAPIEndpoint": {"advertiseAddress": NODE_IP},
                "nodeRegistration": {"name": FIRST.name, "criSocket": "unix:///run/containerd/containerd.sock"},
            },
            {
                "kind": "ClusterConfiguration",
                "kubernetesVersion": version,
                "certificatesDir": f"{self._state}/pki",
                "encryptionAlgorithm": "ECDSA-P256",
                "networking": {"serviceSubnet": SERVICE_NETWORK},
            },
        ]
        config = self._write("kubeadm.yaml", "\n---\n".join(json.dumps(api | item) for item in documents))
        self.node("kubeadm", "init", "phase", "certs", "all", f"--config={config}")
        self.node(
            "kubeadm", "init", "phase", "kubeconfig", "all", f"--config={config}", f"--kubeconfig-dir={self._state}"
        )
        for node in NODES:
            user = (f"--client-name=system:node:{node.name}", "--org=system:nodes")
            self._write(f"{node.name}.conf", self.node("kubeadm", "kubeconfig", "user", f"--config={config}", *user))
        self._start("etcd", "--data-dir=/var/lib/etcd")
        self._start_api_server(API_PORT)
        common = ("--leader-elect=false", "--secure-port=0")
        self._start("kube-scheduler", "--kubeconfig=scheduler.conf", *common)
        self._start(
            "kube-controller-manager",
            *common,
            "--kubeconfig=controller-manager.conf",
            "--use-service-account-credentials",
            "--root-ca-file=pki/ca.crt",
            "--service-account-private-key-file=pki/sa.key",
            "--flex-volume-plugin-dir=/var/lib/flex",
        )

    def _start_api_server(self, port: int) -> None:
        writes = {"level": "Metadata", "verbs": ["create", "update", "patch", "delete"]}
        policy = {
            "apiVersion": "audit.k8s.io/v1",
            "kind": "Policy",
            "omitStages": ["RequestReceived"],
            "rules": [writes | {"users": ["system:serviceaccount:lictor:lictor-sync"]}],
        }
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--etcd-prefix=/{port}",
            f"--secure-port={port}",
            f"--advertise-address={NODE_IP}",
            f"--service-cluster-ip-range={SERVICE_NETWORK}",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            "--client-ca-file=pki/ca.crt",
            "--tls-cert-file=pki/apiserver.crt",
            "--tls-private-key-file=pki/apiserver.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=pki/sa.pub",
            "--service-account-signing-key-file=pki/sa.key",
            "--kubelet-preferred-address-types=InternalIP",
            "--kubelet-client-certificate=pki/apiserver-kubelet-client.crt",
            "--kubelet-client-key=pki/apiserver-kubelet-client.key",
            f"--audit-policy-file={self._write('audit.json', policy)}",
            f"--audit-log-path=audit-{port}.log",
            name=f"kube-apiserver-{port}",
        )
        wait_for(lambda: self.kubectl("get", "--raw=/readyz", f"--server=https://{NODE_IP}:{port}"), "the API server")

    def sync_writes(self) -> int:
        """Return how many writes catalog sync has sent to the API server, according to its audit log."""
        log = self._state / f"audit-{API_PORT}.log"
        return len(log.read_text().splitlines()) if log.exists() else 0

    def _start_runtime(self, node: Node) -> None:
        addresses = {"type": "host-local", "subnet": node.pod_network, "routes": [{"dst": "0.0.0.0/0"}]}
        (self._state / f"cni-{node.name}").mkdir()
        self._write(
            f"cni-{node.name}/pods.conflist",
            {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]},
        )
        runc = self._write("runc", f'#!/bin/sh\nexec {PROGRAMS}/deb/usr/sbin/runc --rootless=true "$@"\n')
        config = f"""
            version = 2
            disabled_plugins = ["io.containerd.internal.v1.opt"]
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE}"
            disable_cgroup = true
            disable_apparmor = true
            disable_hugetlb_controller = true
            restrict_oom_score_adj = true
            cni = {{ bin_dir = "{PROGRAMS}/env/lib/cni", conf_dir = "{self._state}/cni-{node.name}" }}
            [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
            runtime_type = "io.containerd.runc.v2"
            options = {{ BinaryName = "{runc}" }}
        """
        self._start("containerd", f"--config={self._write(f'containerd-{node.name}.toml', config)}", on=node)

    def build_images(self, write: Callable[[Path], None]) -> None:
        """Import the archive that a function writes."""
        write(images := self.directory / "images.tar")
        self.import_images(images)
        images.unlink()

    def import_images(self, archive: Path) -> None:
        """Make the images in an archive available to pods."""
        archive.chmod(0o644)
        for node in NODES:
            wait_for(partial(self.node, "ctr", "version", on=node), "containerd")
            self.node("ctr", "--namespace=k8s.io", "images", "import", str(archive), on=node)

    def _start_node(self, node: Node) -> None:
        kubelet = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "featureGates": {"KubeletInUserNamespace": True},
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "oomScoreAdj": 0,
            "failSwapOn": False,
            "makeIPTablesUtilChains": False,
            "localStorageCapacityIsolation": False,
            "imageGCHighThresholdPercent": 100,
            "evictionHard": {},
            "resolvConf": "",
            "clusterDNS": [NODE_IP],
            "clusterDomain": "cluster.local",
            "volumePluginDir": "/var/lib/flex",
            "authentication": {"x509": {"clientCAFile": f"{self._state}/pki/ca.crt"}},
        }
        config = self._write(f"kubelet-{node.name}.json", kubelet)
        self._start(
            "kubelet", f"--config={config}", f"--kubeconfig={node.name}.conf", f"--node-ip={node.address}", on=node
        )
        proxy = {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "mode": "nftables",
            "clusterCIDR": "10.88.0.0/16",
            "oomScoreAdj": 0,
            "clientConnection": {"kubeconfig": f"{self._state}/super-admin.conf"},
            "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        }
        self._start("kube-proxy", f"--config={self._write(f'kube-proxy-{node.name}.json', proxy)}", on=node)

    def _start_dns(self) -> None:
        access = "kubeconfig super-admin.conf kubernetes-super-admin@kubernetes"
        zone = f"kubernetes {{\n{access}\nttl 1\n}}"
        self._start("coredns", "-conf", self._write("Corefile", f"cluster.local {{\nbind {NODE_IP}\n{zone}\n}}\n"))


@contextmanager
def running_cluster() -> Iterator[Cluster]:
    """Yield a cluster with the images of `tests.kubernetes.images`. It needs root."""
    # The node's users must be able to enter the directory, and the paths of its sockets must be short.
    with tempfile.TemporaryDirectory(prefix="lictor-k8s-", dir="/tmp") as directory, ExitStack() as stack:
        os.chmod(directory, 0o755)
        cluster = Cluster(Path(directory), stack)
        cluster.boot()
        yield cluster

"""Lictor as the manual installs it, with helpers to run pods and to read the catalog."""

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.kubernetes.cluster import NODES, Cluster, wait_for
from tests.kubernetes.images import LICTOR, PYTHON, ROOT

Json = dict[str, Any]
PREFIX = "consul.hashicorp.com/"
APP = ["python3", "/examples/app.py"]
PORTS = [{"containerPort": 8080, "name": "http"}]
READY = {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 1, "timeoutSeconds": 10}
AGENT = "daemonset/lictor-agent"
SYNC_NODE = "k8s-sync-prod"
_CALL = "import sys; sys.path.append('/examples'); import echo_client; print(echo_client.call(sys.argv[1]))"


def manual(page: str) -> list[str]:
    """Return the shell blocks of a page, with the test's image."""
    text = re.sub(r"registry\.example\.com/lictor:\S+", LICTOR, (ROOT / "docs" / page).read_text())
    return re.findall(r"^```sh\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def template(name: str, annotations: Json | None = None, *, inject: bool = True, **container: Any) -> Json:
    """Return the template of a pod with one container, ``app``, and the service account ``name``."""
    annotations = {"connect-inject": str(inject).lower(), **(annotations or {})}
    return {
        "metadata": {
            "labels": {"app": name},
            "annotations": {PREFIX + key: text for key, text in annotations.items()},
        },
        "spec": {
            "serviceAccountName": name,
            "terminationGracePeriodSeconds": 30 if container.get("command") == APP else 1,
            "containers": [{"name": "app", "image": PYTHON, **container}],
        },
    }


def resource(kind: str, name: str, metadata: Json | None = None, **fields: Any) -> Json:
    """Return an object."""
    version = {"Deployment": "apps/v1", "Job": "batch/v1", "EndpointSlice": "discovery.k8s.io/v1"}.get(kind, "v1")
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, **(metadata or {})}, **fields}


def pod(name: str, fields: Json) -> list[Json]:
    """Return a pod from a `template`, and its service account."""
    return [resource("ServiceAccount", fields["spec"]["serviceAccountName"]), resource("Pod", name, **fields)]


def service(name: str, annotations: Json | None = None, **spec: Any) -> Json:
    """Return a Service that sends its port 80 to port 8080 of the pods ``name``."""
    metadata = {"annotations": {PREFIX + key: text for key, text in (annotations or {}).items()}}
    defaults = {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}
    return resource("Service", name, metadata, spec=defaults | spec)


def listed(objects: list[Json]) -> str:
    """Return a manifest."""
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})


class Site:
    """One server on the host, and the cluster ``prod``. Pods are in the namespace ``shop`` by default."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def sh(self, script: str) -> str:
        """Run a script on the host, and return its output. It may leave programs running."""
        path = self.cluster.directory / "script.out"
        path.unlink(missing_ok=True)
        done = self.cluster.host("bash", "-ec", f"exec >{path} 2>&1 </dev/null\n{script}", check=False)
        assert done.returncode == 0, f"{script}\n{path.read_text()[-3000:]}"
        return path.read_text()

    def lictor(self, *arguments: str) -> str:
        """Return what a command prints, whatever its exit code."""
        done = self.cluster.host("lictor", *arguments, check=False)
        return " ".join((done.stdout + done.stderr).split())

    def _curl(self, *arguments: str) -> list[str]:
        token = (self.cluster.directory / "host/lictor/tokens/management").read_text().strip()
        return ["curl", "-sS", "--fail-with-body", "-H", f"X-Consul-Token: {token}", *arguments]

    def api(self, path: str, body: object = None) -> Any:
        """Read from the server's API, or write ``body``."""
        write = () if body is None else ("-X", "PUT", "-d", json.dumps(body))
        return json.loads(self.cluster.host(*self._curl(*write, f"http://127.0.0.1:8500/v1/{path}")).stdout or "null")

    def agent_requests(self, method: str, path: str) -> int:
        """Return how many requests with paths that match a pattern the nodes' agents have served."""
        socket = "/var/lib/lictor-kubernetes/run/http.sock"
        command = self._curl("--unix-socket", socket, "http://localhost/v1/agent/metrics?format=prometheus")
        text = "".join(self.cluster.node(*command, on=node) for node in NODES)
        samples = re.findall(rf'^lictor_api_requests_total{{method="{method}",path="(?:{path})".* (\S+)$', text, re.M)
        return sum(int(float(value)) for value in samples)

    def writes(self) -> tuple[int, int]:
        """Return how many writes catalog sync has sent to Lictor and to Kubernetes."""
        return self.agent_requests("PUT", '/v1/(?:txn|kv|catalog|session|internal)[^"]*'), self.cluster.sync_writes()

    def kubectl(self, *arguments: str, namespace: str = "shop", stdin: str = "") -> str:
        """Run kubectl, and return its output."""
        return self.cluster.kubectl(f"--namespace={namespace}", *arguments, stdin=stdin)

    def get(self, *arguments: str, namespace: str = "shop") -> Json:
        """Return an object, or a list of them."""
        return json.loads(self.kubectl("get", *arguments, "-o=json", namespace=namespace))

    def create(self, *objects: Json, namespace: str = "shop") -> None:
        """Create objects."""
        self.kubectl("create", "--validate=false", "-f-", namespace=namespace, stdin=listed([*objects]))

    def wait_ready(self, name: str, namespace: str = "shop") -> None:
        """Wait until a pod is ready."""
        self.kubectl("wait", "--for=condition=ready", "--timeout=180s", f"pod/{name}", namespace=namespace)

    def rollout(self, workload: str, namespace: str = "shop") -> None:
        """Wait until all pods of a workload are current and ready."""
        self.kubectl("rollout", "status", "--timeout=300s", workload, namespace=namespace)

    def run_in(self, name: str, *command: str, namespace: str = "shop") -> str:
        """Run a command in a pod's application container."""
        return self.kubectl("exec", name, "--container=app", "--", *command, namespace=namespace).strip()

    def call(self, address: str, source: str = "client") -> str:
        """Return the response to a request from a pod, or from the host. Raises AssertionError."""
        if source == "host":
            return self.cluster.host("curl", "-sS", "--fail", "--max-time", "10", f"http://{address}/").stdout.strip()
        return self.run_in(source, "python3", "-c", _CALL, address)

    def responds(self, address: str, source: str = "client") -> str:
        """Wait until a call succeeds, and return the response."""
        return wait_for(lambda: self.call(address, source), f"a call from {source} to {address}")

    def results(self, action: str, target: str, count: int = 1, namespace: str = "shop") -> set[str]:
        """Return the distinct results of `tests.kubernetes.client` in the pod ``client``."""
        command = ("python3", "/examples/client.py", action, str(count), target)
        return set(json.loads(self.run_in("client", *command, namespace=namespace)))

    def reaches(self, address: str, expected: set[str], namespace: str = "shop") -> None:
        """Wait until 20 calls in a row have exactly these results."""

        def matches() -> bool:
            results = self.results("get", address, 20, namespace)
            assert results == expected, results
            return True

        wait_for(matches, f"calls to {address}")

    def address_of(self, name: str, namespace: str = "shop") -> str:
        """Return a pod's IP address."""
        return self.get(f"pod/{name}", namespace=namespace)["status"]["podIP"]

    def wait_for_injector(self, namespace: str = "shop") -> None:
        """Wait until the API server reaches the webhook, which takes a moment longer than its pods' readiness."""
        self.kubectl("apply", "-f-", namespace=namespace, stdin=listed([resource("ServiceAccount", "dry-run")]))
        manifest = listed([resource("Pod", "dry-run", **template("dry-run"))])
        create = ("create", "--dry-run=server", "-o=json", "-f-")
        wait_for(
            lambda: "lictor-sidecar" in self.kubectl(*create, namespace=namespace, stdin=manifest), "the injector"
        )

    @contextmanager
    def echo_client(self, mode: str, address: str, source: str) -> Iterator[Path]:
        """Run the README's client in one of its modes, on the host or in a pod. Yield the file with its output."""
        inside = [] if source == "host" else ["kubectl", "-n", "shop", "exec", "-i", source, "-c", "app", "--"]
        command = [*inside, "env", f"BACKEND_ADDR={address}", "python3", "examples/echo_client.py", mode]
        path = self.cluster.directory / f"{mode}-{source}-{address}.out"
        with path.open("w") as output:
            process = subprocess.Popen(
                [*self.cluster.on_host, *command], stdin=subprocess.PIPE, stdout=output, stderr=output
            )
        try:
            yield path
            process.communicate(timeout=60)
        finally:
            process.kill()
            process.communicate()

    @contextmanager
    def agents_stopped(self) -> Iterator[None]:
        """Run without the agents of all nodes."""

        def select(value: str | None) -> None:
            patch = {"spec": {"template": {"spec": {"nodeSelector": {"stopped": value}}}}}
            self.kubectl("patch", AGENT, "--type=merge", "-p", json.dumps(patch), namespace="lictor")

        select("true")
        try:
            wait_for(
                lambda: "lictor-agent" not in self.kubectl("get", "pods", namespace="lictor"), "the agent to stop"
            )
            yield
        finally:
            select(None)
            self.rollout(AGENT, "lictor")

    def instances(self, name: str) -> list[Json]:
        """Return a service's passing instances."""
        return [row["Service"] for row in self.api(f"health/service/{name}?passing")]

    def tokens_of(self, name: str) -> list[str]:
        """Return the ACL tokens of the pods with this ``NAMESPACE/NAME``."""
        return [row["AccessorID"] for row in self.api("acl/tokens") if f'"{name}"' in row["Description"]]

    def synced_rows(self) -> dict[str, int]:
        """Return the index at which each synced instance and check was last changed."""
        instances = self.api(f"catalog/node-services/{SYNC_NODE}")["Services"] or ()
        rows = (*instances, *self.api(f"health/node/{SYNC_NODE}"))
        return {row.get("CheckID") or row["ID"]: row["ModifyIndex"] for row in rows}

    def status_says(self, text: str) -> str:
        """Wait until ``lictor status`` prints a text, and return all that it prints."""

        def output() -> str:
            printed = self.lictor("status")
            assert text in printed, printed
            return printed

        return wait_for(output, f"status to say {text!r}")

    def describe(self) -> str:
        """Return what helps to understand a failure."""
        script = """
            lictor status; kubectl get pods -A -o wide; kubectl get events -A --field-selector type=Warning | tail
            kubectl -n lictor logs -l app.kubernetes.io/name --prefix --tail 15 --max-log-requests 10
        """
        return self.cluster.host("bash", "-c", script, check=False).stdout

"""Lictor as the manual installs it, with helpers to run pods and to read the catalog."""

from __future__ import annotations

import json
import re
from typing import Any

from tests.kubernetes.cluster import Cluster, wait_for
from tests.kubernetes.images import LICTOR, PYTHON, ROOT

Json = dict[str, Any]
PREFIX = "consul.hashicorp.com/"
APP = ["python3", "/examples/app.py"]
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

    def _curl(self, *arguments: str) -> str:
        token = (self.cluster.directory / "host/lictor/tokens/management").read_text().strip()
        return self.cluster.host(
            "curl", "-sS", "--fail-with-body", "-H", f"X-Consul-Token: {token}", *arguments
        ).stdout

    def api(self, path: str, body: object = None) -> Any:
        """Read from the server's API, or write ``body``."""
        write = () if body is None else ("-X", "PUT", "-d", json.dumps(body))
        return json.loads(self._curl(*write, f"http://127.0.0.1:8500/v1/{path}") or "null")

    def agent_requests(self, method: str, path: str) -> int:
        """Return how many requests with paths that match a pattern the node's agent has served."""
        socket = "/var/lib/lictor-kubernetes/run/http.sock"
        text = self._curl("--unix-socket", socket, "http://localhost/v1/agent/metrics?format=prometheus")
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

    def run_in(self, name: str, *command: str) -> str:
        """Run a command in a pod's application container."""
        return self.kubectl("exec", name, "--container=app", "--", *command).strip()

    def call(self, address: str, source: str = "client") -> str:
        """Return the response to a request from a pod, or from the host. Raises AssertionError."""
        if source == "host":
            return self.cluster.host("curl", "-sS", "--fail", "--max-time", "10", f"http://{address}/").stdout.strip()
        return self.run_in(source, "python3", "-c", _CALL, address)

    def responds(self, address: str, source: str = "client") -> str:
        """Wait until a call succeeds, and return the response."""
        return wait_for(lambda: self.call(address, source), f"a call from {source} to {address}")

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

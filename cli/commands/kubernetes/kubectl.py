"""Reaches Kubernetes through kubectl, which knows how users log in."""

import json
import subprocess
from typing import Any

from cli.errors import CliError

Json = dict[str, Any]
KUBECTL_TIMEOUT_S = 120


class Kubectl:
    """Runs kubectl in one namespace. Every method raises UserFacingError."""

    def __init__(self, context: str, namespace: str) -> None:
        self._command = ["kubectl", f"--namespace={namespace}", *([f"--context={context}"] if context else [])]

    def run(self, *arguments: str, stdin: str = "") -> Json:
        """Return a command's output; empty if the object does not exist."""
        try:
            done = subprocess.run(
                [*self._command, *arguments, "--output=json"],
                input=stdin,
                capture_output=True,
                text=True,
                timeout=KUBECTL_TIMEOUT_S,
                check=False,
            )
        except OSError as error:
            raise CliError(f"cannot run kubectl: {error.strerror}. Install it, with access to the cluster") from None
        except subprocess.TimeoutExpired:
            raise CliError(f"kubectl {arguments[0]} did not finish in {KUBECTL_TIMEOUT_S} s") from None
        if done.returncode:
            raise CliError(f"kubectl {arguments[0]} failed: {done.stderr.strip().rpartition(chr(10))[2]}")
        output: Json = json.loads(done.stdout or "{}")
        return output

    def get(self, kind: str, name: str) -> Json:
        """Return an object; empty if it does not exist."""
        return self.run("get", kind, name, "--ignore-not-found")

    def apply(self, *objects: Json) -> None:
        """Create or update objects. A client-side apply would copy secrets into an annotation."""
        manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        self.run(
            "apply", "--server-side", "--force-conflicts", "--field-manager=lictor", "--filename=-", stdin=manifest
        )

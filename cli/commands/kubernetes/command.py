"""``lictor kubernetes``. Each command imports only its own modules, because pods wait for them to start."""

import json
import signal
import sys
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
lazy import asyncio

lazy import msgspec

from cli.api.client import API_FLAGS, Api
from cli.errors import CliError, UsageError
from cli.terminal.agent_flags import SET_FLAG
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import read_text
from cli.terminal.output import echo, note
from proxy.logs.serving_output import serving_output
lazy from cli.commands.connect.serving import serving_options
lazy from cli.commands.kubernetes.kubectl import Kubectl
lazy from cli.commands.kubernetes.namespaces import Choices, parse_names
lazy from cli.commands.kubernetes.pod_security import pod_security_warnings
lazy from cli.commands.kubernetes.setup import check_names, set_up
lazy from node.host.logs import setup_logging
lazy from node.processes.kubernetes.agent import run_node_agent
lazy from node.processes.kubernetes.enrollment import enroll
lazy from node.processes.kubernetes.injector import run_injector
lazy from node.processes.kubernetes.mutation import Injection
lazy from node.processes.kubernetes.pod_settings import VARIABLE, PodSettings, pod_variable
lazy from node.processes.kubernetes.redirection import rules_for
lazy from node.processes.kubernetes.sidecar import run_pod_sidecar
lazy from node.processes.kubernetes.sync.instances import Selection
lazy from node.processes.kubernetes.sync.process import Export, definition_of, run_sync
lazy from proxy.redirect.installed import install

NAMESPACE = "lictor"
_CLUSTER = Flag("cluster", "the Kubernetes cluster's name, unique in this datacenter", "NAME", required=True)
_NAMESPACES = Flag("namespaces", "the namespaces whose pods and Services may join", "NAME,…", required=True)

commands = Commands()


def _namespaces(args: Args, flag: str = "namespaces") -> list[str]:
    return sorted({name.strip() for name in args.text(flag).split(",")} - {""})


@commands.add(
    "kubernetes setup",
    _CLUSTER,
    _NAMESPACES,
    Flag("install-namespace", f"the namespace for Lictor's own pods (default {NAMESPACE})", "NAME"),
    Flag("context", "kubectl's context (default: the current one)", "NAME"),
    Flag("api-server", "the URL at which Lictor's servers reach the API server (default: kubectl's)", "URL"),
    Flag("pin", "give an account the identity of a service; may be repeated", "NAMESPACE/ACCOUNT=NAME", many=True),
    Flag("unpin", "give a pinned account its own identity; may be repeated", "NAMESPACE/ACCOUNT", many=True),
    Flag("migrate", "route these namespaces of 0.5.0 by Service, and pin their accounts", "NAME,…"),
    Flag("yes", "with -migrate: apply the changes instead of only showing them", switch=True),
    *API_FLAGS,
    example="-cluster prod -namespaces shop,billing",
)
def setup(args: Args) -> None:
    """Prepare a Kubernetes cluster for the Helm chart, and print the chart's values.

    It needs kubectl with an administrator's access, and a management token. It creates an auth method, binding rules,
    a policy and a join token, and in Kubernetes the Secrets that go with them. Repeat it to change the namespaces.
    """
    cluster = args.text("cluster")
    own = args.text("install-namespace", NAMESPACE)
    namespaces = _namespaces(args)
    check_names(cluster, own, namespaces)
    if args.boolean("yes") and not args.text("migrate"):
        raise UsageError("lictor kubernetes setup: -yes applies only to -migrate")
    names = parse_names(args.pairs("pin"), args.texts("unpin"))
    choices = Choices(namespaces, _namespaces(args, "migrate"), names, is_confirmed=args.boolean("yes"))
    kubectl = Kubectl(args.text("context"), own)
    set_up(Api.of(args), kubectl, cluster, own, choices, args.text("api-server"))
    for warning in pod_security_warnings(kubectl, namespaces):
        note(f"Warning: {warning}")
    echo(f"cluster: {json.dumps(cluster)}")
    echo(f"namespaces: {json.dumps(namespaces)}")
    note("Save these values to a file, then run:")
    note(f"  helm upgrade --install lictor packaging/chart -n {own} -f values.yaml --set image=IMAGE --wait")


@commands.add(
    "kubernetes agent",
    _CLUSTER,
    Flag("data-dir", "a directory on the node, for the agent's state", "DIR", required=True),
    Flag("token-file", "file with a join token; read only the first time", "FILE", required=True),
    Flag("join", "a server's address, if those in the token have changed; may be repeated", "HOST:PORT", many=True),
    SET_FLAG,
    example="-cluster prod -data-dir /data -token-file /run/lictor/join/token",
)
@serving_output()
def agent(args: Args) -> int:
    """Run a node's agent, which follows the life cycle of its pods. The chart runs this."""
    directory = Path(args.text("data-dir"))
    _exit_on_sigterm()
    read_token = partial(read_text, args.text("token-file"))
    return run_node_agent(args.text("cluster"), directory, read_token, args.texts("join"), args.texts("set"))


@commands.add(
    "kubernetes sync",
    _CLUSTER,
    _NAMESPACES,
    Flag("opt-in", "sync only the Services that are annotated with service-sync", switch=True),
    Flag("no-pod-addresses", "skip Services of type ClusterIP, because hosts cannot reach pods", switch=True),
    Flag("namespace-suffix", "append -NAMESPACE to the names of synced Services", switch=True),
    Flag("export-tag", "create a Service for each service with this tag; * selects all", "TAG"),
    Flag("export-namespace", "the namespace of those Services (default: this pod's)", "NAME"),
    example="-cluster prod -namespaces shop -export-tag kubernetes",
)
@serving_output()
def sync(args: Args) -> None:
    """Sync Services to the catalog, and services to Kubernetes. The chart runs this."""
    cluster = args.text("cluster")
    selection = Selection(
        cluster,
        frozenset(_namespaces(args)),
        by_default=not args.boolean("opt-in"),
        pod_addresses=not args.boolean("no-pod-addresses"),
        namespace_suffix=args.boolean("namespace-suffix"),
    )
    export = Export(args.text("export-tag"), args.text("export-namespace") or pod_variable("POD_NAMESPACE"))
    _exit_on_sigterm()
    api, _ = enroll(cluster, lambda identities: definition_of(cluster))
    _serve(run_sync(api, selection, export))


@commands.add(
    "kubernetes injector",
    _CLUSTER,
    Flag("image", "the image of the containers that it adds", "IMAGE", required=True),
    Flag("socket-dir", "the directory on each node that has the agent's socket", "DIR", required=True),
    Flag("resources", "the requests and limits of those containers", "JSON"),
    Flag("metrics", "let sidecars serve their metrics at the pod's address, without authentication", switch=True),
    example="-cluster prod -image registry.example.com/lictor:0.16.0 -socket-dir /var/lib/lictor-kubernetes/run",
)
@serving_output()
def injector(args: Args) -> None:
    """Serve the admission webhook that adds sidecars to pods. The chart runs this."""
    try:
        resources = dict(json.loads(args.text("resources", "{}")))
    except ValueError, TypeError:
        raise UsageError("lictor kubernetes injector: -resources must be a JSON object") from None
    _exit_on_sigterm()
    injection = Injection(
        args.text("cluster"),
        args.text("image"),
        args.text("socket-dir"),
        resources,
        serves_metrics=args.boolean("metrics"),
    )
    _serve(run_injector(injection))


@commands.add("kubernetes init")
def init(args: Args) -> None:
    """Redirect a pod's traffic to its sidecar. The injector adds this."""
    for warning in install(rules_for(_pod_settings())):
        note(f"Warning: {warning}")
    echo("The pod's traffic is redirected to its sidecar")


@commands.add("kubernetes sidecar")
@serving_output()
def sidecar(args: Args) -> int:
    """Log a pod in, register it, and run its sidecar. The injector adds this."""
    serving = serving_options(args, "lictor kubernetes sidecar")
    _exit_on_sigterm()
    return run_pod_sidecar(_pod_settings(), serving)


def _pod_settings() -> PodSettings:
    try:
        return msgspec.json.decode(pod_variable(VARIABLE), type=PodSettings)
    except (ValueError, RecursionError) as error:
        raise CliError(f"{VARIABLE} is invalid: {error}") from None


def _exit_on_sigterm() -> None:
    """A container's first process ignores the signals for which it has no handler."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(0))


def _serve(work: Coroutine[Any, Any, None]) -> None:
    """Run until SIGTERM."""

    async def main() -> None:
        task = asyncio.ensure_future(work)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        with suppress(asyncio.CancelledError):
            await task

    setup_logging("info")
    asyncio.run(main())

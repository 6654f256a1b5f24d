"""The agent of a Kubernetes node: it joins with a stored token, serves a Unix socket, and watches the node's pods."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from node.agent.agent import LocalAgent
from node.backend.rpc.join import server_addresses
from node.config.resolve import Rank, Source
from node.config.sources import assignments
from node.config.state_ownership import load_config_of
from node.host.directory import HostDirectory
from node.host.paths import exists
from node.processes.kubernetes.api import in_cluster
from node.processes.kubernetes.pod_names import PodNames
from node.processes.kubernetes.pod_settings import READY_PATH, SOCKET, pod_variable
from node.processes.kubernetes.pod_watcher import PodWatcher
from node.processes.kubernetes.probes import probe_server
from node.processes.startup.installation import ClusterFile
from node.processes.startup.main import Hooks, run_agent
from node.processes.startup.token_join import before_join, join_cluster
from node.security.tls.join_tokens import parse_token
from proxy.logs.console import note


def run_node_agent(
    cluster: str, directory: Path, read_token: Callable[[], str], servers: Sequence[str], settings: Sequence[str]
) -> int:
    """Run the agent until it is stopped, and return its exit code. Raises UserFacingError, NodeError."""
    name = f"{cluster}-{pod_variable('NODE_NAME')}"
    file = HostDirectory(directory).config
    address = pod_variable("NODE_IP")
    pod = Source(Rank.CHOSEN, "the pod", {"node.advertise_address": address, "join.retry_join": list(servers)})
    overrides = assignments(settings)
    if not exists(file):
        token = parse_token(read_token())
        search = before_join(token, name, directory).with_sources(overrides).cluster.join
        own = {"advertise_address": address, "http_socket": SOCKET, "http_port": 0, "grpc_port": 0}
        asyncio.run(join_cluster(server_addresses(servers), token, name, directory, own, note, search=search))
    installation = ClusterFile(file, name, load_config_of(file, name).renamed, (pod, overrides))
    return run_agent(installation, Hooks(extension=_watch_pods))


async def _watch_pods(agent: LocalAgent) -> None:
    agent.options.dns_addresses = ()  # they are in another network namespace, so sidecars must use the socket
    agent.streams.refresh()
    async with in_cluster() as kubernetes:
        watcher = PodWatcher(agent, kubernetes, pod_variable("NODE_NAME"))
        names = PodNames(kubernetes)
        agent.streams.traffic.pod_at = names.at
        async with probe_server({READY_PATH: watcher.problem}), asyncio.TaskGroup() as tasks:
            tasks.create_task(names.run())
            await watcher.run()

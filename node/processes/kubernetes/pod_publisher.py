"""Publishes the labels and ports of one node's registered pods, against which the servers match Services."""

import asyncio
import logging

from msgspec.structs import replace

from node.agent.agent import LocalAgent
from node.backend.state_reads.live_views import ViewSet
from node.errors import NodeError
from node.processes.kubernetes.api import Mirror
from node.processes.kubernetes.objects import Pod
from node.processes.kubernetes.pod_settings import RESERVED_PORTS, PodSettings, instance_id_of
from node.processes.kubernetes.pod_status import has_ended, settings_of
from raftstate.model.proxy.transparent import extra_address_problem
from raftstate.model.rows.kubernetes import KubernetesPod
from raftstate.state.commands import SetKubernetesPods

log = logging.getLogger("lictor.kubernetes")

RETRY_S = 1.0
BATCH_PODS = 32


def row_of(pod: Pod, settings: PodSettings, node: str, cluster: str, service: str) -> KubernetesPod:
    """Return the row of a pod that has registered as ``service``. Pure."""
    containers = (*pod.spec.containers, *(item for item in pod.spec.init_containers if item.restart_policy))
    ports = (port for container in containers for port in container.ports if port.protocol == "TCP")
    own_ports = filter(None, (*RESERVED_PORTS, settings.metrics_port))
    return KubernetesPod(
        node,
        instance_id_of(pod.metadata.name, pod.metadata.uid),
        service,
        cluster,
        pod.metadata.namespace,
        pod.spec.service_account_name,
        addresses=tuple(item.ip for item in pod.status.pod_ips if not extra_address_problem(item.ip)),
        labels=pod.metadata.labels,
        ports=tuple((port.name, port.container_port) for port in ports),
        excluded_ports=(*((port, port) for port in own_ports), *settings.exclude_inbound_ports),
    )


class PodPublisher:
    """Keeps the servers' rows equal to the node's pods. Set `changed` when a pod or a registration changes."""

    def __init__(self, agent: LocalAgent, pods: Mirror[Pod], cluster: str) -> None:
        self._agent = agent
        self._pods = pods
        self._cluster = cluster
        self._node = agent.options.node
        self.changed = asyncio.Event()

    async def run(self) -> None:
        """Run until cancelled."""
        await self._pods.complete.wait()
        views = ViewSet(self._agent.views, self.changed.set)
        stored = views.acquire("kubernetes.node_pods", {"node": self._node})
        last_error = ""
        try:
            while True:
                self.changed.clear()
                error = await self._write(stored.by_key(KubernetesPod)) if stored.is_loaded else ""
                if error and error != last_error:
                    log.warning("cannot publish this node's pods: %s; retrying", error)
                last_error = error
                await (asyncio.sleep(RETRY_S) if error else self.changed.wait())
        finally:
            views.release_all()

    def _wanted(self) -> list[KubernetesPod]:
        rows = []
        for pod in self._pods.rows.values():
            instance = self._agent.local.services.get(instance_id_of(pod.metadata.name, pod.metadata.uid))
            if instance is not None and not has_ended(pod) and (settings := settings_of(pod)) is not None:
                rows.append(row_of(pod, settings, self._node, self._cluster, instance.row.service))
        return rows

    async def _write(self, stored: dict[str, KubernetesPod]) -> str:
        """Write some of the differences, and return the error, if any. The view's change brings the next round."""
        wanted = self._wanted()
        actual = {id: replace(row, create_index=0, modify_index=0) for id, row in stored.items()}
        changed = tuple(row for row in wanted if row != actual.get(row.id))[:BATCH_PODS]
        removed = tuple(sorted(actual.keys() - {row.id for row in wanted}))
        try:
            if changed or removed:
                (await self._agent.backend.apply(SetKubernetesPods(self._node, changed, removed))).unwrap()
        except NodeError as error:
            return str(error)
        return ""

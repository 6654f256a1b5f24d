"""The life cycle of one node's pods, in that node's agent.

A pod registers itself. Its readiness becomes a check, and its instance and its ACL tokens end with it.
"""

import asyncio
import logging
import time
from contextlib import suppress

from node.agent.agent import LocalAgent
from node.agent.local import Item
from node.agent.registrations import NotRegistered
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.host_rpcs import ReleasePods
from node.backend.state_reads.live_views import View
from node.errors import NodeError
from node.processes.kubernetes.api import Kubernetes, KubernetesError, Mirror
from node.processes.kubernetes.objects import Pod
from node.processes.kubernetes.pod_publisher import PodPublisher
from node.processes.kubernetes.pod_status import has_ended, join_warnings, start_failure, unready_reason
from node.tasks import wait_for_event
from raftstate.model.rows.catalog import CRITICAL, PASSING, SIDECAR_SUFFIX
from raftstate.model.rows.kubernetes import KubernetesCluster
from raftstate.model.values.pods import API_WARNING, POD_UID_META, READY_CHECK

log = logging.getLogger("lictor.kubernetes")

SWEEP_INTERVAL_S = 60.0
SWEEP_PAUSE_S = 0.5
RETRY_S = 3.0
REPORT_INTERVAL_S = 5.0


class PodWatcher:
    """Applies the pods of the Kubernetes node ``node`` to an agent."""

    def __init__(self, agent: LocalAgent, kubernetes: Kubernetes, node: str) -> None:
        self._agent = agent
        self._pods = Mirror(kubernetes, "/api/v1/pods", Pod, self._on_pod, fieldSelector=f"spec.nodeName={node}")
        self._cluster = agent.options.node.removesuffix(f"-{node}")
        self._publisher = PodPublisher(agent, self._pods, self._cluster)
        self._changed = asyncio.Event()
        self._sweep_due = asyncio.Event()

    async def problem(self) -> str:
        """Return why the agent cannot manage pods yet."""
        return "" if self._pods.complete.is_set() else self._pods.error or "the agent is listing its node's pods"

    async def run(self) -> None:
        """Run until cancelled."""
        stop_listening = self._agent.local.listen(self._on_local_change)
        clusters = self._agent.views.acquire("kubernetes.clusters")
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._pods.run())
                tasks.create_task(self._follow_readiness(clusters))
                tasks.create_task(self._publisher.run())
                tasks.create_task(self._sweep_forever())
        finally:
            self._agent.views.release(clusters)
            stop_listening()

    def _on_pod(self, old: Pod | None, new: Pod | None) -> None:
        self._changed.set()
        self._publisher.changed.set()
        if old is not None and (new is None or has_ended(new) or new.metadata.uid != old.metadata.uid):
            self._sweep_due.set()

    def _on_local_change(self, item: Item) -> None:
        if item[0] == "service":
            self._publisher.changed.set()
            self._changed.set()

    def _instances(self) -> dict[str, str]:
        """Return the UID of each instance's pod."""
        rows = (service.row for service in self._agent.local.services.values())
        return {row.id: row.meta[POD_UID_META] for row in rows if not row.kind and POD_UID_META in row.meta}

    async def _follow_readiness(self, clusters: View) -> None:
        agent = self._agent
        warnings = dict[str, str]()
        while True:
            self._changed.clear()
            pods = {pod.metadata.uid: pod for pod in self._pods.rows.values()}
            instances = self._instances()
            for id, uid in instances.items():
                if uid in pods:
                    self._set_check(READY_CHECK + id, unready_reason(pods[uid]))
            registered = set(instances.values())
            absent = (pod for uid, pod in pods.items() if uid not in registered and not has_ended(pod))
            previous = warnings
            failures = ((pod, start_failure(pod, time.time())) for pod in absent)
            warnings = join_warnings(failures, clusters.by_key(KubernetesCluster).get(self._cluster))
            for name in previous | warnings:
                agent.set_node_warning(name, warnings.get(name, ""))
            error = self._pods.error
            agent.set_node_warning(API_WARNING, error and f"{error}. Pods keep their last known readiness")
            await wait_for_event(self._changed, REPORT_INTERVAL_S)

    def _set_check(self, check_id: str, reason: str) -> None:
        check = self._agent.local.checks.get(check_id)
        result = (CRITICAL, reason) if reason else (PASSING, "ready")
        if check is not None and check.definition.ttl and (check.row.status, check.row.output) != result:
            self._agent.checks.update_ttl(check_id, *result)
            self._agent.sync.mark(("check", check_id))  # also if only the reason has changed

    async def _sweep_forever(self) -> None:
        await self._pods.complete.wait()
        while True:
            self._sweep_due.clear()
            try:
                await self._sweep()
            except (KubernetesError, NodeError, OSError) as error:
                log.warning("cannot clean up after deleted pods: %s; retrying", error)
                await asyncio.sleep(RETRY_S)
            else:
                await asyncio.sleep(SWEEP_PAUSE_S)
                await wait_for_event(self._sweep_due, SWEEP_INTERVAL_S)

    async def _sweep(self) -> None:
        """Remove the instances, and then the tokens. Only the second step needs the servers."""
        instances = self._instances()
        gone = await self._gone(set(instances.values()))
        for id, uid in instances.items():
            if uid in gone:
                log.info("deregistering %s, because its pod has ended", id)
                for service_id in (id + SIDECAR_SUFFIX, id):  # a sidecar passes once its app's checks are gone
                    with suppress(NotRegistered):
                        await self._agent.registrations.deregister_service(service_id)
        backend = self._agent.backend
        node = self._agent.options.node
        remaining = await call_operator(backend, ReleasePods(tuple(gone), node))
        if gone := await self._gone(set(remaining)):
            await call_operator(backend, ReleasePods(tuple(gone), node))

    async def _gone(self, uids: set[str]) -> set[str]:
        """Return the pods that have ended. A pod can log in before the watch shows it, so this lists them again."""
        uids = uids - {pod.metadata.uid for pod in self._pods.rows.values() if not has_ended(pod)}
        pods = (await self._pods.fetch())[0] if uids else ()
        return uids - {pod.metadata.uid for pod in pods if not has_ended(pod)}

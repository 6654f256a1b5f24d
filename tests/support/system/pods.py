"""A Kubernetes cluster without a kubelet: its objects, converted and written as its agent and catalog sync do."""

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec

from node.processes.kubernetes import pod_publisher
from node.processes.kubernetes.objects import EndpointSlice, Pod, Service
from node.processes.kubernetes.pod_settings import PodSettings, instance_id_of
from node.processes.kubernetes.sync import service_rows
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.proxy.sidecar_headers import PID_HEADER
from raftstate.model.rows import catalog
from raftstate.model.rows.auth_method import AuthMethod, MethodConfig
from raftstate.model.values.pod_identity import Account
from raftstate.model.values.pods import POD_UID_META, READY_CHECK
from raftstate.state import commands as c
from tests.support.api.http_api import Node, serving

NODE = "prod-a"
SYNC_NODE = "k8s-sync-prod"


class PodCluster:
    """The cluster ``prod``, with one node."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._count = 0
        self._sidecars: dict[str, Any] = {}

    async def apply(self, command: c.Command) -> None:
        (await self.node.backend.apply(command)).unwrap()

    async def route(self, **namespaces: dict[str, str]) -> None:
        """Set the namespaces that are routed by Service, with their pins."""
        await self.apply(c.RegisterNode(catalog.Node(SYNC_NODE, "127.0.0.1")))
        config = MethodConfig(node_prefix="prod-", namespaces=namespaces)
        await self.apply(c.UpsertAuthMethod(AuthMethod("k8s-prod", "kubernetes", config)))

    async def pod(self, account: str, app: str, *, ready: bool = True, version: str = "v1", **ports: int) -> str:
        """Start a pod with the label ``app`` at the next address from 10.1.0.1, and return its instance ID."""
        self._count += 1
        address = f"10.1.0.{self._count}"
        owner = Account(*account.split("/"))
        id = instance_id_of(app, str(self._count))
        check = {"CheckID": READY_CHECK + id, "TTL": "1h", "Status": "passing" if ready else "critical"}
        definition = {"ID": id, "Name": owner.identity, "Address": address, "Meta": {POD_UID_META: id}}
        number = next(iter(ports.values()), 0)
        await self.node.put("/v1/agent/service/register", {**definition, "Port": number, "Check": check})
        proxy = {"DestinationServiceName": owner.identity, "DestinationServiceID": id, "LocalServicePort": number}
        sidecar = {
            "ID": f"{id}-sidecar-proxy",
            "Name": f"{owner.identity}-sidecar-proxy",
            "Kind": "connect-proxy",
            "Address": address,
            "Port": 20000,
            "Proxy": {**proxy, "Mode": "transparent"},
            "Check": {"TTL": "1h", "Status": check["Status"]},
        }
        await self.node.put("/v1/agent/service/register", sidecar)
        self._sidecars[id] = sidecar
        declared = [{"name": name, "containerPort": port} for name, port in ports.items()]
        fields = {
            "metadata": {
                "name": app,
                "namespace": owner.namespace,
                "uid": str(self._count),
                "labels": {"app": app, "version": version},
            },
            "spec": {"serviceAccountName": owner.name, "containers": [{"ports": declared}]},
            "status": {"podIPs": [{"ip": address}]},
        }
        settings = PodSettings("prod", owner.name, exclude_inbound_ports=((9100, 9100),))
        row = pod_publisher.row_of(msgspec.convert(fields, Pod), settings, NODE, "prod", owner.identity)
        await self.apply(c.SetKubernetesPods(NODE, (row,)))
        return id

    async def service(
        self, reference: str, address: str, targets: dict[int, int | str], listed: str = "", **spec: Any
    ) -> None:
        """Write a Service for the pods of its name. Its EndpointSlice has the ``listed`` address, at port 5432."""
        namespace, name = reference.split("/")
        ports = [{"name": f"p{port}", "port": port, "targetPort": target} for port, target in targets.items()]
        spec = {"clusterIPs": [address], "selector": {"app": name}, "ports": ports, **spec}
        service = msgspec.convert({"metadata": {"name": name, "namespace": namespace}, "spec": spec}, Service)
        fields = {"endpoints": [{"addresses": [listed]}], "ports": [{"name": "p80", "port": 5432}]}
        slices = [msgspec.convert(fields, EndpointSlice)] if listed else []
        row = service_rows.row_of(service, slices, (), "prod")
        body = {"Cluster": "prod", "Services": [msgspec.to_builtins(row)]}
        await self.node.put("/v1/internal/kubernetes/services", body)

    async def sidecar(self, id: str) -> PodSidecar:
        """Open the configuration stream of a pod's sidecar."""
        path = f"/v1/agent/connect/proxy/{id}-sidecar-proxy/stream"
        return PodSidecar(self.node, id, await self.node.stream(path, self._sidecars[id], **{PID_HEADER: "1"}))


class PodSidecar:
    """What the agent tells a pod's sidecar."""

    def __init__(self, node: Node, id: str, response: Any) -> None:
        self._node = node
        self._id = id
        self._response = response
        self._sections: dict[str, Any] = {"Version": 0}

    async def until(self, find: Callable[[SidecarUpdate], Any]) -> Any:
        """Read updates until ``find`` returns something for the whole configuration."""
        while not (found := find(msgspec.json.decode(json.dumps(self._sections), type=SidecarUpdate))):
            self._sections |= json.loads(await self._response.content.readline())
        return found

    async def upstream(self, name: str, condition: Callable[[Any], Any] = lambda upstream: True) -> Any:
        """Request an on-demand upstream, and wait until it meets a condition."""
        path = f"/v1/agent/connect/upstreams/{self._id}-sidecar-proxy"
        await self._node.put(path, [name], headers={PID_HEADER: "1"})
        (found,) = await self.until(
            lambda all: [up for up in all.upstreams or () if up.name == name and condition(up)]
        )
        return found


@asynccontextmanager
async def pod_cluster(directory: Path) -> AsyncIterator[PodCluster]:
    """Yield a cluster whose namespaces ``shop`` and ``bank`` are routed by Service."""
    async with serving(directory, node=NODE, register_wait_s=30.0) as node:
        cluster = PodCluster(node)
        await cluster.route(shop={}, bank={})
        yield cluster

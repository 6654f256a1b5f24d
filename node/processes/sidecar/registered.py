"""Reads registrations from the agent, including the sidecars for ``connect -sidecar-for``.

Consul clients register a sidecar inside its service (``Connect.SidecarService``), or as a separate service of kind
``connect-proxy``, with its port, upstreams and settings.
"""

from collections import Counter
from dataclasses import replace
from typing import Any

from node.api.client.client import ApiClient
from node.processes.sidecar.errors import SidecarError
from node.processes.sidecar.service import ProxyService
from node.processes.sidecar.upstreams import UpstreamSpec
from raftstate.model.rows.catalog import SIDECAR_SUFFIX
from raftstate.model.values.address import LOOPBACK, is_loopback
from raftstate.model.values.clusters import cluster_of, peer_of
lazy from node.api.client.results import AgentServiceRow, UpstreamRow

PRESERVED_FIELDS = ("Tags", "Meta", "Weights", "Locality", "EnableTagOverride")
"""Registration fields that the sidecar does not use, but preserves when it registers again."""


def as_proxy_service(row: AgentServiceRow, *, with_upstreams: bool = True) -> ProxyService:
    """Convert a registration (``/v1/agent/service/ID``) to a proxy file entry.

    Raises UserFacingError if a setting is not supported.
    """
    proxy = row.get("Proxy") or {}
    config = dict(proxy.get("Config") or {})
    rows = (proxy.get("Upstreams") or ()) if with_upstreams else ()
    upstreams = [_upstream(f"{row['ID']}: Upstreams[{n}]", item) for n, item in enumerate(rows)]
    names = Counter(spec.name for spec in upstreams)
    upstreams = [_with_distinct_name(spec, names) for spec in upstreams]
    return ProxyService(
        name=str(proxy.get("DestinationServiceName") or ""),
        port=int(proxy.get("LocalServicePort") or 0),
        id=str(proxy.get("DestinationServiceID") or ""),
        protocol=str(config.pop("protocol", "") or ""),
        app_address=str(proxy.get("LocalServiceAddress") or LOOPBACK),
        public_address=str(row.get("Address") or ""),
        public_port=int(row.get("Port") or 0),
        upstreams=tuple(upstreams),
        config=config,
    )


def _with_distinct_name(spec: UpstreamSpec, names: Counter[str]) -> UpstreamSpec:
    """Add the cluster to a name that several upstreams have, as the agent does (`with_distinct_labels`)."""
    if not spec.cluster or names[spec.name] == 1:
        return spec
    return replace(spec, name=f"{spec.name}-{peer_of(spec.cluster) or spec.cluster}")


def upstreams_of(sidecar: AgentServiceRow | None) -> list[UpstreamRow]:
    """Return a sidecar's upstreams; none if it is not registered."""
    proxy = sidecar.get("Proxy") if sidecar else None
    return (proxy.get("Upstreams") if proxy else None) or []


def preserved_fields(row: AgentServiceRow | None) -> dict[str, Any]:
    """Return the fields that the sidecar's own registration keeps."""
    if row is None:
        return {}
    proxy = row.get("Proxy") or {}
    fields: dict[str, Any] = {key: row.get(key) for key in PRESERVED_FIELDS}
    fields["TaggedAddresses"] = _own_tags(row)
    fields["Proxy"] = {key: proxy[key] for key in ("Mode", "TransparentProxy") if proxy.get(key)}
    return {key: value for key, value in fields.items() if value}


def _own_tags(row: AgentServiceRow) -> dict[str, Any]:
    """Return the tagged addresses, except those that the agent derives from an address and port that may change."""
    derived = {"Address": row.get("Address"), "Port": row.get("Port") or 0}
    tags = row.get("TaggedAddresses") or {}
    return {name: tag for name, tag in tags.items() if not (name.endswith(("_ipv4", "_ipv6")) and tag == derived)}


def _upstream(where: str, row: UpstreamRow) -> UpstreamSpec:
    kind = row.get("DestinationType") or "service"
    host = str(row.get("LocalBindAddress") or LOOPBACK)
    if kind != "service":
        raise SidecarError(f"{where}: DestinationType is {kind}, but an upstream must be a service")
    if host == "localhost":
        host = LOOPBACK
    if not is_loopback(host):
        raise SidecarError(f"{where}: LocalBindAddress is {host}, but upstreams can listen only on loopback")
    name = str(row.get("UpstreamName") or row.get("DestinationName") or "")
    port = row.get("DestinationPort") or 0
    return UpstreamSpec(
        name,
        service=str(row.get("DestinationName") or ""),
        port=0 if isinstance(port, str) else int(port),
        port_name=port if isinstance(port, str) else "",
        bind_port=int(row.get("LocalBindPort") or 0),
        config=dict(row.get("Config") or {}),
        bind_address=host,
        cluster=cluster_of(str(row.get("Datacenter") or ""), str(row.get("DestinationPeer") or ""), "default"),
    )


def fetch_registration(api: ApiClient, instance: str) -> AgentServiceRow | None:
    """Return the agent's registration of a service, None when there is none."""
    return api.agent.service(instance).find()


def fetch_sidecar(api: ApiClient, instance: str) -> AgentServiceRow | None:
    """Return the registration of an instance's sidecar, or None if it does not exist or the token may not read it."""
    sidecar_id = instance + SIDECAR_SUFFIX
    row = api.agent.services().fetch().get(sidecar_id)
    if row is None:
        return None
    proxy = row.get("Proxy") or {}
    return row if proxy.get("DestinationServiceID") == instance else None

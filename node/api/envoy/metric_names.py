"""Consul's names for the metrics of an upstream's clusters, with ``envoy_metric_names = "consul"``. Pure.

The clusters keep their own names. The bootstrap's tags split these names into labels
(:mod:`node.processes.sidecar.envoy_tags`).

Without the setting, the ``service`` label of a plain upstream comes from the upstream's name. It is absent if that
name does not begin with the service's, as in ``-upstreams db=postgres``.
"""

from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig
from raftstate.model.proxy.settings import CONSUL_METRIC_NAMES
from raftstate.model.values.clusters import peer_of


def stat_name_field(snapshot: Snapshot, service: str, subset: str = "", cluster: str = "") -> EnvoyConfig:
    """Return the field that names the metrics of a target's cluster; empty if they keep the cluster's name."""
    if not service or snapshot.self.settings.envoy_metric_names != CONSUL_METRIC_NAMES:
        return {}
    peer = peer_of(cluster)
    scope = (peer, "external") if peer else (cluster or snapshot.self.datacenter, "internal")
    trust_domain = (snapshot.for_cluster(cluster) or snapshot).self.trust_domain
    parts = (subset, service, "default", *scope, trust_domain.removesuffix(".consul"), "consul")
    return {"alt_stat_name": ".".join(part.replace(".", "_") for part in parts if part)}

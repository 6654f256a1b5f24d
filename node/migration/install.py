"""Installs what lets an agent run beside Consul. `node.server.migration` has the servers' part."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from node.agent.host import Host
from node.config.settings import ClusterConfig, NodeConfig
from node.jobs import ServerJob
from node.migration.switch import MigrationSwitch
lazy from node.server.migration.worker_job import MigrationWorker

if TYPE_CHECKING:
    from node.multicluster.consul_fallback.client import ConsulFallback


class Migration(NamedTuple):
    """What sends the API's and DNS's requests to Consul."""

    switch: MigrationSwitch
    fallback: ConsulFallback | None


def install(host: Host, worker: MigrationWorker | None, http_server: Callable[[], Any]) -> Migration:
    """Add the parts. Only a server has a ``worker``, which calls the API through ``http_server()``."""
    config = host.config
    fallback = None
    if config.consul_fallback.address:
        from node.multicluster.consul_fallback.client import ConsulFallback

        fallback = ConsulFallback(config.consul_fallback, config.datacenter, acl_enabled=config.acl_enabled)
        host.lifecycle.add_part(stop=fallback.close)
    switch = MigrationSwitch(host.agent, *_certificate_for_consul(config, host.node))
    host.lifecycle.add_part(stop=switch.close)
    if worker is not None:
        host.lifecycle.add_job(ServerJob.MIGRATION_WORKER, lambda: worker.run(http_server()))
    return Migration(switch, fallback)


def _certificate_for_consul(config: ClusterConfig, node: NodeConfig) -> tuple[str, str]:
    """Return the files of the certificate and key to present to Consul's servers during a migration."""
    if config.consul_fallback.cert_file:
        return config.consul_fallback.cert_file, config.consul_fallback.key_file
    if node.requests_api_certificate:
        return "", ""
    return node.https_cert_file, node.https_key_file

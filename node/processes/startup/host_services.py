"""The services that a node provides to local programs: the agent, the HTTP API, DNS, and xDS for Envoy.

`node.processes.startup.main` imports this module after starting Raft, because importing it takes longer than starting
Raft.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import shutil
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from node.agent.agent import LocalAgent, token_users
from node.agent.renaming import Certificate
from node.agent.servers.access_settings import AccessSettings
from node.agent.sync import denied_services_warning
from node.api.dns.answers import served_domains
from node.api.dns.server import DnsServer
from node.api.envoy.envoy_health_checks import HealthChecks
from node.api.envoy.lazy_listener import GrpcServer, LazyXdsListener
from node.api.http.app import create_app, create_runner
from node.api.http.requests.context import LOCAL_NAMES, HttpOptions
from node.api.http.server.front.guards import FrontOptions
from node.api.http.server.listen_addresses import open_host_socket, serve_containers, serve_host_socket, start_sites
from node.backend.acl.tokens import AccessControl, AgentTokens, TokenResolver, create_token_resolver, lookup_key
from node.backend.interface import Backend
from node.backend.overload.limits import ConfiguredLimits
from node.backend.protocol.access_settings import access_defaults
from node.config.agent_options import AgentOptions
from node.config.explain import NodeSettings
from node.config.reload import Changes
from node.config.settings import ClusterConfig, NodeConfig, is_loopback
from node.errors import NodeError
from node.host.dns_forwarding import forwarding_warning
from node.host.host_tokens import DNS, read_token
from node.host.installation import envoy_install_command, xds_available
from node.host.process_state.status import NAME_TAKEN
from node.jobs import AgentJob, ServerJob
from node.migration.switch import MigrationSwitch
from node.observability.audit_log.refusals import RefusalReports
from node.security.tls.https import (
    grpc_context,
    grpc_key_pair,
    has_certificate,
    has_https_certificate,
    https_context,
    https_key_pair,
)
from node.security.tls.https_names import SERVERS_LABEL, cluster_dns_names
from node.security.tls.node_warnings import NodeWarnings
from node.tasks import Tasks
from node.version import LICTOR_VERSION
from proxy.net.jobs import rounds

if TYPE_CHECKING:
    from node.multicluster.consul_fallback.client import ConsulFallback
    from node.multicluster.peering.port import PeeringPort
    from node.server.migration.worker_job import MigrationWorker

log = logging.getLogger("lictor.node")

FORWARDING_INTERVAL_S = 30.0
WARNING_INTERVAL_S = 2.0
CONTAINER_NAME = "consul"
"""The host name that containers use for their host's agent in Consul's guides."""


def _own_dns_names(config: ClusterConfig, node: NodeConfig) -> set[str]:
    """Return the names under which the cluster's DNS resolves the API. They are safe from DNS rebinding."""
    return {*cluster_dns_names(config, SERVERS_LABEL), *cluster_dns_names(config, f"{node.name}.node")}


class HostServices:
    """Agent, API, DNS and xDS on top of a backend. `on_stop(reason)` is called when the node is asked to leave."""

    def __init__(
        self,
        config: ClusterConfig,
        node: NodeConfig,
        backend: Backend,
        *,
        on_stop: Callable[[str], None],
        on_reload: Callable[[], Awaitable[Changes]],
        on_join: Callable[[str], None] = lambda address: None,
        limits: ConfiguredLimits | None = None,
        node_warnings: NodeWarnings | None = None,
        certificate: Certificate | None = None,
        configured_scripts: frozenset[tuple[str, ...]] = frozenset(),
        access_settings: AccessSettings | None = None,
        agent_tokens: AgentTokens | None = None,
        peering_port: PeeringPort | None = None,
        migration_worker: MigrationWorker | None = None,
        settings: Callable[[], NodeSettings] | None = None,
        join_port: int = 0,
    ) -> None:
        """``node_warnings``: the state of the node's certificate and clock. ``certificate``: see `NodeRenamer`.

        ``configured_scripts`` is explained in `AgentOptions`. Only a client agent has ``access_settings``, and
        only a server a ``peering_port`` and a ``migration_worker``. With ACLs, ``agent_tokens`` are required.
        """
        self.config = config
        self.node = node
        self.backend = backend
        self._on_stop = on_stop
        self._on_reload = on_reload
        self._on_join = on_join
        self._limits = limits
        self._node_warnings = node_warnings
        self._tasks = Tasks("host services")
        self.agent = LocalAgent(
            backend,
            AgentOptions(
                node=node.name,
                address=node.advertise_address,
                data_dir=node.data_dir,
                datacenter=config.datacenter,
                wan_address=node.advertise_address_wan,
                tagged_addresses=node.tagged_addresses,
                translate_wan_addrs=config.translate_wan_addrs,
                zone=node.zone,
                meta=node.meta,
                is_server=node.is_server,
                rpc_port=node.rpc_port,
                join_port=join_port,
                peering_port=peering_port.number if peering_port is not None else 0,
                http_port=node.http_port,
                dns_port=node.dns_port,
                dns_addresses=(node.dns_address, *node.dns_more_addresses) if node.dns_port else (),
                dns_domains=served_domains((config.dns_domain, config.dns.alt_domain)),
                api_ports=tuple(filter(None, (node.http_port, node.https_port, node.grpc_port, node.grpc_tls_port))),
                api_on_loopback=_is_api_on_loopback(config, node),
                grpc_port=node.grpc_port if xds_available() else 0,
                grpc_tls_port=node.grpc_tls_port if xds_available() else 0,
                default_allow=config.default_intention_policy == "allow",
                enable_script_checks=node.enable_script_checks,
                external_checks=node.external_checks,
                configured_scripts=configured_scripts,
            ),
        )
        self.agent.renamer.certificate = certificate
        self._access_settings = access_settings
        self.agent.mesh_reports.access_defaults = access_defaults(config, is_server=node.is_server)
        self._agent_tokens = agent_tokens
        self._peering_port = peering_port
        self._migration_worker = migration_worker
        self._settings = settings
        self._https: ssl.SSLContext | None = None
        self._grpc_tls: ssl.SSLContext | None = None
        self._cleanups: list[Callable[[], Any]] = []
        self._dns: list[DnsServer] = []
        self._fallback: ConsulFallback | None = None
        self.access: AccessControl | None = None
        """Set if ACLs are enabled."""

    async def start(self) -> None:
        """Start all services. Raises OSError (port in use), NodeError; `stop` stops those that did start."""
        config = self.config
        node = self.node
        backend = self.backend
        agent = self.agent
        self._cleanups.append(agent.stop)
        await agent.start()
        if config.acl_enabled:
            agent_tokens = self._agent_tokens
            assert agent_tokens is not None, "a node with ACLs has tokens"
            self.access = AccessControl(create_token_resolver(config, backend), agent_tokens)
            self.access.tokens.deny_offline_after_s = 0.0 if node.is_server else config.acl_deny_offline_after_s
            self._follow_servers_acl_policy(self.access.tokens)
            agent.sync.default_token = partial(agent_tokens.secret_for, "config_file_service_registration")
            agent.renamer.token = agent.sync.default_token
            agent.mesh_reports.token_users = partial(token_users, agent, self.access)
            await agent.sidecar_tokens.start(self.access, agent.cache)
        self._cleanups.append(self._tasks.close)
        if self.access is not None:
            self._tasks.start_job(AgentJob.TOKEN_WARNINGS, partial(self._report_token_warnings, agent, self.access))
        if self._node_warnings is not None:
            agent.certificate_expires_at = self._node_warnings.certificate_expires_at
            agent.certificate_error = self._node_warnings.wrong_datacenter
            self._tasks.start_job(AgentJob.NODE_WARNINGS, partial(self._report_warnings, agent, self._node_warnings))
        if config.consul_fallback.address:
            from node.multicluster.consul_fallback.client import ConsulFallback

            self._fallback = ConsulFallback(config.consul_fallback, config.datacenter, acl_enabled=config.acl_enabled)
            self._cleanups.append(self._fallback.close)
        await self._serve_http(backend, agent, self.access)
        await self._serve_dns(backend, agent, self.access)
        self._tasks.start_job(AgentJob.DNS_FORWARDING, partial(self._report_dns_forwarding, agent))
        await self._serve_xds(agent, self.access)
        if node.requests_api_certificate:
            module = await asyncio.to_thread(importlib.import_module, "node.processes.startup.auto_encrypt")
            uses_it = (self._https, self._grpc_tls if node.grpc_tls_cert_file == node.https_cert_file else None)
            renew = partial(module.renew_certificate, node, backend, agent.leaves, list(filter(None, uses_it)))
            self._tasks.start_job(AgentJob.API_CERTIFICATE, renew)
        if node.renews_https_certificate:
            module = await asyncio.to_thread(importlib.import_module, "node.processes.startup.https_renewal")
            renew = partial(module.renew_certificate, config, node, backend, self._https)
            self._tasks.start_job(AgentJob.API_CERTIFICATE, renew)

    def _follow_servers_acl_policy(self, tokens: TokenResolver) -> None:
        """On a client agent, allow by default only as long as the servers do."""
        if (settings := self._access_settings) is not None and self.config.acl_default_policy == "allow":

            def follow() -> None:
                tokens.set_default(allow=not settings.servers_deny)
                self.agent.sidecar_tokens.recheck()

            settings.on_acl_policy = follow
            follow()

    @staticmethod
    async def _report_warnings(agent: LocalAgent, node_warnings: NodeWarnings) -> None:
        """Report the node's warnings as health checks, and the agent's conditions, which affect no service."""
        processes = agent.mesh_reports.processes
        for _ in rounds():
            processes.check_descriptors()
            processes.set_condition(NAME_TAKEN, agent.sync.name_problem)
            disk = await asyncio.to_thread(disk_warning, agent.options.node, agent.options.data_dir)
            for name, text in {**node_warnings.warnings(), "disk": disk}.items():
                agent.set_node_warning(name, text, is_measurement=True)
            await asyncio.sleep(WARNING_INTERVAL_S)

    @staticmethod
    async def _report_token_warnings(agent: LocalAgent, access: AccessControl) -> None:
        """Report the agent's invalid tokens, and the services that ACLs deny, as health checks."""
        for _ in rounds():
            if agent.sync.has_leader:  # without a leader, keep the current warning
                agent.set_node_warning("denied-services", denied_services_warning(agent.sync.denied_services()))
                with suppress(NodeError):
                    agent.set_node_warning("acl-token", await access.own_tokens_warning())
            await asyncio.sleep(WARNING_INTERVAL_S)

    async def _report_dns_forwarding(self, agent: LocalAgent) -> None:
        """Report a problem that two tests in a row have found. One alone may meet a restart of the resolver."""
        previous = ""
        for _ in rounds():
            await asyncio.sleep(FORWARDING_INTERVAL_S)
            warning = await asyncio.to_thread(forwarding_warning, self.node.dns_port)
            agent.set_node_warning("dns-forwarding", warning if previous else "")
            previous = warning

    async def _serve_http(self, backend: Backend, agent: LocalAgent, access: AccessControl | None) -> None:
        config = self.config
        node = self.node
        refusals = RefusalReports(backend)
        self._tasks.start_job(AgentJob.DENIED_REQUEST_REPORTS, refusals.run)
        self._tasks.start_job(AgentJob.KEY_READ_REPORTS, agent.key_reads.run)
        migration = MigrationSwitch(agent, *_certificate_for_consul(config, node))
        self._cleanups.append(migration.close)
        host_socket = open_host_socket(config.host_directory)
        host_token = await asyncio.to_thread(read_token, config.host_directory, DNS) if host_socket else ""
        options = HttpOptions(
            host_socket=host_socket.getsockname() if host_socket else "",
            host_token_hash=lookup_key(host_token),
            migration=migration,
            refusals=refusals,
            limits=self._limits,
            fault_injection=config.fault_injection,
            lictor_version=LICTOR_VERSION,
            body_timeout_s=config.limits.http_body_timeout_s,
            session_ttl_min_s=config.limits.session_ttl_min_s,
            node_ttl_s=config.liveness.node_ttl_s,
            key_list_policy=config.acl_key_list_policy,
            on_leave=lambda: self._on_stop("an operator asked this node to leave"),
            on_reload=self._on_reload,
            on_join=self._on_join,
            settings=self._settings,
            consul_fallback=self._fallback,
            allowed_hosts=frozenset(
                (
                    *config.http_allowed_hosts,
                    *_own_dns_names(config, node),
                    *([CONTAINER_NAME] if node.container_address else []),
                    *([LOCAL_NAMES] if node.api_open_to_network else []),
                )
            ),
        )
        app = create_app(backend, agent, options, access=access)
        limits = config.limits
        front = FrontOptions(
            connections_max=limits.http_connections_max,
            connections_per_client_max=limits.http_connections_per_client_max,
            head_timeout_s=limits.http_head_timeout_s,
            body_timeout_s=limits.http_body_timeout_s,
        )
        runner = create_runner(app, front)
        await runner.setup()
        self._cleanups.append(runner.cleanup)
        self._https = await asyncio.to_thread(https_context, node) if node.https_port else None
        if host_socket is not None:
            await serve_host_socket(runner, host_socket)
        await start_sites(runner, node, self._https)
        if self._migration_worker is not None:
            worker = Tasks("migration worker")
            self._cleanups.append(worker.close)
            worker.start_job(ServerJob.MIGRATION_WORKER, partial(self._migration_worker.run, runner.server))
        if node.container_address:
            self._tasks.start_job(
                AgentJob.CONTAINER_API, partial(serve_containers, runner, node, runner.listener.networks)
            )

    async def _serve_dns(self, backend: Backend, agent: LocalAgent, access: AccessControl | None) -> None:
        node = self.node
        if not node.dns_port:
            return
        for address in (node.dns_address, *node.dns_more_addresses):
            dns = DnsServer(
                backend,
                agent,
                domain=self.config.dns_domain,
                settings=self.config.dns,
                access=access,
                fallback=self._fallback,
            )
            self._cleanups.append(dns.stop)
            self._dns.append(dns)
            await dns.start(address, node.dns_port)
            agent.streams.answer_dns = dns.respond_as

    async def _serve_xds(self, agent: LocalAgent, access: AccessControl | None) -> None:
        node = self.node
        self._grpc_tls = await asyncio.to_thread(grpc_context, node) if node.grpc_tls_port else None
        endpoints = {"grpc_port": (node.grpc_port, None), "grpc_tls_port": (node.grpc_tls_port, self._grpc_tls)}
        if not xds_available():
            if ports := " and ".join(str(port) for port, _ in endpoints.values() if port):
                log.info("xDS is not served on port %s; to use Envoy, run: %s", ports, envoy_install_command())
            return

        async def create_server() -> GrpcServer:
            module = await asyncio.to_thread(importlib.import_module, "node.api.envoy.server")
            xds: GrpcServer = module.XdsServer(agent, access, checks)
            return xds

        checks = HealthChecks()
        listener = LazyXdsListener(create_server, checks)
        self._cleanups.append(listener.stop)
        for key, (port, tls) in endpoints.items():
            for address in self.config.xds_addresses(node, tls=tls is not None):
                if (
                    tls
                    and self._peering_port
                    and self._peering_port.share_with_xds(address, partial(listener.adopt, tls))
                ):
                    continue
                try:
                    await listener.start(address, port, tls)
                except OSError as error:
                    log.warning("xDS for Envoy is not served: %s; set another %s for %s", error, key, node.name)

    async def reload_certificates(self, node: NodeConfig) -> None:
        """Read the certificates of HTTPS and xDS again. Raises PkiError, in which case nothing has changed."""
        uses = (has_https_certificate, https_key_pair, self._https), (has_certificate, grpc_key_pair, self._grpc_tls)
        pairs = [
            (await asyncio.to_thread(read, node), context)
            for exists, read, context in uses
            if context is not None and await asyncio.to_thread(exists, node)
        ]
        for pair, context in pairs:
            pair.load_into(context)

    def reload(self, config: ClusterConfig, node: NodeConfig) -> None:
        """Apply changed settings."""
        self.agent.options.default_allow = config.default_intention_policy == "allow"
        self.agent.mesh_reports.access_defaults = access_defaults(config, is_server=node.is_server)
        self.agent.reload(node)
        for server in self._dns:
            server.configure(config.dns)
        self.node = node

    async def stop(self) -> None:
        """Stop all services, last started first."""
        while self._cleanups:
            await self._cleanups.pop()()


FREE_BYTES_MIN = 1 << 30


def disk_warning(node: str, directory: Path) -> str:
    """Return a warning if the node's disk is almost full, or ""."""
    try:
        free = shutil.disk_usage(directory).free
    except OSError:
        return ""  # the directory is being created, or removed with its node
    if free >= FREE_BYTES_MIN:
        return ""
    return (
        f"the disk of {node} has {free >> 20} MiB left for {directory}: a server stops when its disk is full; free "
        "some space"
    )


def _certificate_for_consul(config: ClusterConfig, node: NodeConfig) -> tuple[str, str]:
    """Return the files of the certificate and key to present to Consul's servers during a migration."""
    if config.consul_fallback.cert_file:
        return config.consul_fallback.cert_file, config.consul_fallback.key_file
    if node.requests_api_certificate:
        return "", ""
    return node.https_cert_file, node.https_key_file


def _is_api_on_loopback(config: ClusterConfig, node: NodeConfig) -> bool:
    """Whether the HTTP API and xDS listen only on loopback."""
    addresses = [node.http_address, *node.http_more_addresses, node.container_address]
    addresses += [node.https_address] if node.https_port else []
    addresses += [*config.xds_addresses(node, tls=False), *config.xds_addresses(node, tls=True)]
    return all(map(is_loopback, filter(None, addresses)))

"""Starts an agent from a Consul configuration: writes its files, gets its certificate, and joins the cluster.

The data directory contains ``cluster.toml`` (regenerated at each start), ``servers.toml`` (what the agent received
from its cluster), ``tls`` and ``data``.
"""

from __future__ import annotations

import asyncio
import logging
import time
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

from node.auto_join.resolver import JoinAddresses
from node.auto_join.sources import describe
from node.config.file import read_tables
from node.config.settings import CLIENT, SERVER, ClusterConfig
from node.config.state_ownership import adopt_state, certified_name, reject_foreign_data
from node.config.toml_text import toml_of
from node.consul_config.agent import HEADER, ConsulAgent
from node.errors import ConfigErrors, NodeError
from node.host.files import update_private, write_private
from node.host.logs import setup_logging
from node.host.service_manager import notify_ready
from node.join_port.discovery import AgentInfo, DiscoveredCluster
from node.join_port.port import JoinPort
from node.join_port.secret import SharedSecret
from node.tls.contexts import TlsFiles

log = logging.getLogger("lictor.join")

TOKEN_TTL_S = 600
RETRY_S = 1.0
_NOT_INHERITED = ("acl_key_list_policy", "peering_enabled")
"""Settings of the cluster at the time of the join, which must not outlast their removal from the configuration."""


class ConsulStart:
    """Converts an agent's Consul configuration to a ``cluster.toml``."""

    def __init__(self, agent: ConsulAgent, directory: Path) -> None:
        self._agent, self._directory = agent, directory
        self.file = directory / "cluster.toml"
        self._servers, self._tls = directory / "servers.toml", TlsFiles(directory / "tls")
        self.join_port: JoinPort | None = None

    def prepare(self) -> ClusterConfig:
        """Return the node's configuration. On the first start, join or bootstrap the cluster first.

        Raises NodeError.
        """
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        node, state_dir = self._agent.node, self._directory / "data"
        setup_logging(str(self._agent.tables["cluster"]["log_level"]))
        if self._agent.server and not self._agent.dev and not self.file.exists():
            reject_foreign_data(self._directory, node)
        adopt_state(state_dir, node, server=self._agent.server, others=self._other_nodes())
        config = self.write(self._agent)
        joining = self._agent.joining
        if (joining.secret or joining.keyless) and joining.port:
            node_config = config.node(self._agent.node)
            info = AgentInfo(
                node_config.name,
                node_config.advertise_address,
                node_config.is_server,
                node_config.rpc_port,
                joining.port,
                joining.bootstrap_expect,
                config.datacenter,
            )
            bind = (
                node_config.bind_address if node_config.is_server else str(self._agent.tables["node"]["bind_address"])
            )
            self.join_port = JoinPort(info, SharedSecret(joining.secret), bind)
        if self._tls.cert(certified_name(state_dir / node) or node).exists():
            pass  # it has already joined
        elif not joining.secret and (self._agent.server or self.join_port is None):
            from node.tls.certificates import ensure_local_pki

            ensure_local_pki(config)
        else:
            asyncio.run(self._join_or_bootstrap(config))
            config = self.write(self._agent)
        self._update_known_servers(config)
        return self._with_https(config)

    def _other_nodes(self) -> set[str]:
        """Return the nodes that the cluster reported."""
        return set(self._cluster_tables().get("nodes", ()))

    def _cluster_tables(self) -> dict[str, Any]:
        """Return the tables that this agent received from the cluster."""
        return tomllib.loads(self._servers.read_text()) if self._servers.exists() else {}

    def write(self, agent: ConsulAgent) -> ClusterConfig:
        """Write ``cluster.toml`` and load it. Raises ConfigErrors, using Consul's key names."""
        self._agent = agent
        if self.file.exists() and not self.file.read_text().startswith(HEADER):
            raise NodeError(
                f"{self.file} was not generated from a Consul configuration: choose another data_dir, or start this "
                "node as before"
            )
        cluster_tables = self._cluster_tables()
        for key in _NOT_INHERITED:
            cluster_tables.get("cluster", {}).pop(key, None)
        if not agent.server and not cluster_tables:
            # A client's file must list a server. This placeholder is used until the real servers are known.
            cluster_tables["nodes"] = {"unknown": {"role": SERVER, "http_port": 0, "dns_port": 0}}
        if cluster_tables.pop("joined", None) and agent.server:
            cluster_tables.setdefault("nodes", {})[agent.node] = {"join": True}
        if agent.node_id:
            update_private(self._directory / "data" / agent.node / "agent" / "node-id", agent.node_id.encode())
        directories = {"data_dir": "data", "tls_dir": "tls"}
        if agent.initial_token:
            directories["acl_token_file"] = "token"  # noqa: S105 - a file's name
            update_private(self._directory / "token", agent.initial_token.encode())
        tables = agent.cluster_toml(cluster_tables, **directories)
        update_private(self.file, f"{HEADER}\n\n{toml_of(tables)}".encode())
        try:
            return read_tables(tables, self.file)
        except ConfigErrors as error:
            raise ConfigErrors(
                "the configuration", [_with_consul_keys(agent, problem) for problem in error.problems]
            ) from None

    def _update_known_servers(self, config: ClusterConfig) -> None:
        if self.join_port is not None:
            self.join_port.servers = tuple(
                AgentInfo(server.name, server.advertise_address, True, server.rpc_port, datacenter=config.datacenter)
                for server in config.servers()
            )

    def _with_https(self, config: ClusterConfig) -> ClusterConfig:
        """Issue an HTTPS certificate if the configuration has none; disable HTTPS if that is not possible."""
        agent = self._agent
        if not agent.own_https_certificate or self._tls.cert(f"{agent.node}-https").exists():
            return config
        if self._tls.ca_key.exists():
            from node.tls.certificates import issue_https_cert

            issue_https_cert(self._tls.directory, agent.node, (config.node(agent.node).https_address,))
            return config
        log.warning(
            "HTTPS is disabled because this host cannot issue a certificate: set tls.https.cert_file and key_file"
        )
        node_table = {key: value for key, value in agent.tables["node"].items() if not key.startswith("https_")}
        if "grpc_tls_port" in node_table and not {"grpc_tls_cert_file", "grpc_tls_key_file"} <= node_table.keys():
            log.warning("gRPC over TLS is disabled for the same reason: set tls.grpc.cert_file and key_file")
            node_table = {key: value for key, value in node_table.items() if not key.startswith("grpc_tls_")}
        return self.write(replace(agent, tables={**agent.tables, "node": node_table}, own_https_certificate=False))

    async def _join_or_bootstrap(self, config: ClusterConfig) -> None:
        """Discover the cluster, then bootstrap or join it."""
        joining, port = self._agent.joining, self.join_port
        if joining.bootstrap_expect == 1 or port is None:
            self._bootstrap((), config)
            return
        if not port.keyless:  # only a -dev server tells agents without a key where to join
            await port.start()
        notify_ready()  # otherwise a service manager would time out while the hosts are set up one by one
        try:
            if joining.addresses or joining.bootstrap_expect:
                entries = ", ".join(map(describe, joining.addresses))
                log.info("join: %s is looking for its cluster at %s", self._agent.node, entries or "…")
                async with JoinAddresses(joining.addresses, joining.interval_s).watch() as addresses:
                    cluster = await port.discover(addresses, joining.attempts_max, joining.interval_s)
            else:
                cluster = await self._wait_for_join(config, port)
            if cluster.is_initial_server:
                self._bootstrap(cluster.servers, config)
            else:
                await self._join(cluster)
        finally:
            await port.stop()

    async def _wait_for_join(self, config: ClusterConfig, port: JoinPort) -> DiscoveredCluster:
        """Wait for an ``agent/join`` request, and return the cluster that it points to."""
        from node.join_port.waiting import WaitingApi

        api = WaitingApi(config.node(self._agent.node), port)
        try:
            await api.start()
            return await api.cluster()
        finally:
            await api.stop()

    def _bootstrap(self, servers: tuple[AgentInfo, ...], config: ClusterConfig) -> None:
        from node.tls.shared_ca import install_shared_ca

        secret = SharedSecret(self._agent.joining.secret)
        nodes = {
            info.node: {
                "role": SERVER,
                "advertise_address": info.address,
                "rpc_port": info.rpc_port,
                "http_port": 0,
                "dns_port": 0,
            }
            for info in servers
            if info.node != self._agent.node
        }
        write_private(self._servers, toml_of({"nodes": nodes}).encode())
        seed, key = secret.derive("node authority"), secret.cluster_key
        install_shared_ca(self._tls.directory, seed, key, self._agent.node, config.datacenter)

    async def _join(self, cluster: DiscoveredCluster) -> None:
        """Get a certificate and the cluster's settings from a server. The servers may still be bootstrapping."""
        from node.rpc.join import join
        from node.tls.certificates import install
        from node.tls.join_tokens import create_token

        key = SharedSecret(self._agent.joining.secret).join_key
        role = SERVER if self._agent.server else CLIENT
        while True:
            for server in cluster.servers:
                token = create_token(key, role, int(time.time()) + TOKEN_TTL_S, shared=True)
                try:
                    result = await join((server.address, server.rpc_port), token, self._agent.node)
                except NodeError as error:
                    log.warning("join: %s does not accept this agent yet: %s", server.node, error)
                    continue
                install(self._tls, self._agent.node, result.key, result.reply.certificate, result.reply.trusted)
                if result.reply.cluster_key:
                    write_private(self._tls.cluster_key, result.reply.cluster_key)
                cluster_tables = tomllib.loads(result.reply.settings)
                cluster_tables.get("nodes", {}).pop(self._agent.node, None)
                write_private(
                    self._servers, toml_of(cluster_tables | {"joined": {"node": self._agent.node}}).encode()
                )
                log.info("join: %s has joined the cluster of %s", self._agent.node, server.node)
                return
            await asyncio.sleep(RETRY_S)


def _with_consul_keys(agent: ConsulAgent, problem: str) -> str:
    """Rewrite a ``cluster.toml`` error to name the Consul key that caused it."""
    key, colon, text = problem.partition(":")
    key = key.replace(f"nodes.{agent.node}.", "node.", 1)
    return f"{agent.origins.get(key, key)}{colon}{text}"

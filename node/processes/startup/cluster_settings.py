"""Keeps a node's copy of the settings that the cluster owns, and publishes the changes in a server's configuration.

Heartbeats announce the settings' version. The node then reads them from the leader, so that a server which has fallen
behind cannot take a change back.

A client agent also keeps a copy of its servers' access settings; see `node.processes.startup.servers_access`.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from node.backend.interface import Backend
from node.backend.protocol.access_settings import AccessDefaults
from node.config.resolve import Configuration
from node.config.settings import ClusterConfig, NodeConfig
from node.config.shared import is_overridden, known, offers, shared_values, with_cluster
from node.errors import NodeError
from node.host.directory import StateDirectory
from node.host.files import Unwritable, update_private
from node.host.stored_files import read_or_set_aside
from node.processes.startup.installation import Installation
from node.processes.startup.servers_access import (
    ACL_POLICY,
    has_imposed_acls,
    with_servers_acls,
    with_servers_intentions,
)
from proxy.logs.limited_log import LimitedLog
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.rows.cluster_settings import ClusterSettings
from raftstate.state.commands import SetClusterSetting

log = logging.getLogger("lictor.configuration")
_IF_DAMAGED = "Make sure that this node reaches its servers. Until then, only its own settings and policies apply"
_IF_UNSAVED = "If it stops before then, use lictor settings set to take a change back"
_UNKNOWN = "(unknown)"
"""Stands for a published value while it changes. After an interruption, any value is new, even the former one."""


class SettingsFollower:
    """One node's view of the cluster's settings."""

    def __init__(self, config: ClusterConfig, node: NodeConfig, installation: Installation) -> None:
        """``config`` has the node's own values. Raises Unreadable."""
        self._installation = installation
        self._is_server = node.is_server
        files = StateDirectory(node.data_dir)
        self._files = files
        self.settings = read_or_set_aside(files.cluster_settings, ClusterSettings, _IF_DAMAGED) or ClusterSettings()
        self._saved_version = self.settings.version
        self._announced_version = self._saved_version
        self._own = shared_values(config, node) if node.is_server else {}
        self._offered = read_or_set_aside(files.offered_settings, dict[str, str], _IF_DAMAGED) or {}
        self._saved_offered = self._offered
        self._saved_access = (
            None if node.is_server else read_or_set_aside(files.servers_access, AccessDefaults, _IF_DAMAGED)
        )
        if installation.servers_access is None and not node.is_server:
            installation.servers_access = self._saved_access or installation.access_at_join()
        self._wake = asyncio.Event()
        self._log = LimitedLog(log)

    def effective(self, local: Configuration) -> Configuration:
        """Add the cluster's values, except for those that this server is about to replace."""
        replaced = {row.name for row in offers(local, self._offered, self.settings)}
        rows = tuple(row for row in self.settings.rows if row.name not in replaced)
        servers = self._installation.servers_access
        shared = with_cluster(with_servers_intentions(local, servers), replace(self.settings, rows=rows))
        return with_servers_acls(shared, servers)

    def follow_access(self, servers: AccessDefaults) -> None:
        """Take note of the access settings in a heartbeat."""
        self._installation.servers_access = servers
        self._wake.set()

    def differing(self, config: ClusterConfig, node: NodeConfig) -> tuple[str, ...]:
        """Return the settings in which a running node differs from the cluster."""
        values = shared_values(config, node)
        rows = known(self.settings)
        if ACL_POLICY in rows and has_imposed_acls(self.effective(self._installation.local)):
            del rows[ACL_POLICY]  # the agent applies its server's
        return tuple(key for key, row in rows.items() if values[key] != row.field_value)

    def own_values(self) -> dict[str, str]:
        """Return the values in the node's files that take precedence over the cluster's."""
        if not self._installation.is_loaded:
            return {}
        local = self._installation.local
        values = shared_values(local.cluster, local.node)
        return {key: value for key, value in values.items() if is_overridden(local, key, self.settings)}

    def reload(self, local: Configuration) -> None:
        """Take note of the node's reloaded configuration."""
        if self._is_server:
            self._own = shared_values(local.cluster, local.node)

    def announce(self, version: str) -> None:
        """Take the version from a heartbeat. This also repeats work that has failed."""
        self._announced_version = version
        is_saved = version == self._saved_version and self._installation.servers_access == self._saved_access
        if not is_saved or self._own != self._offered or self._offered != self._saved_offered:
            self._wake.set()

    async def run(self, backend: Backend, apply: Callable[[], object]) -> None:
        """Call ``apply`` whenever the settings have changed. Runs forever."""
        for _ in rounds():
            self._wake.clear()
            try:
                await self._save_access()
                if self._announced_version != self._saved_version:
                    await self._follow(backend, apply)
                if self._own != self._offered:
                    await self._offer(backend, apply)
                await self._save_offered()
            except (NodeError, RaftError) as error:
                self._log.warning("settings", f"cannot synchronize with the cluster's settings yet: {error}")
            await self._wake.wait()

    async def _save_access(self) -> None:
        servers = self._installation.servers_access
        if servers == self._saved_access:
            return
        if await self._try_save(self._files.servers_access, servers, "the servers' access settings"):
            self._saved_access = servers

    async def _follow(self, backend: Backend, apply: Callable[[], object]) -> None:
        self.settings = (await backend.query("settings.get", {})).decode(ClusterSettings)
        apply()  # first, so that a full disk cannot hold up a denial
        if await self._try_save(self._files.cluster_settings, self.settings, "the cluster's settings"):
            self._saved_version = self.settings.version

    async def _offer(self, backend: Backend, apply: Callable[[], object]) -> None:
        own = self._own
        if self._offered:  # at a server's first start, nothing has changed
            await self._follow(backend, apply)
            for row in list(offers(self._installation.local, self._offered, self.settings)):
                self._offered = self._offered | {row.name: _UNKNOWN}
                await self._save_offered()
                (await backend.apply(SetClusterSetting(row))).unwrap()
                log.warning("%s has changed on this server, and is now %s in the cluster", row.name, row.field_value)
            await self._follow(backend, apply)
        self._offered = own

    async def _save_offered(self) -> None:
        values = self._offered
        if values == self._saved_offered:
            return
        if await self._try_save(self._files.offered_settings, values, "this server's changed settings", _IF_UNSAVED):
            self._saved_offered = values

    async def _try_save(self, path: Path, value: object, subject: str, advice: str = "") -> bool:
        """Return whether the file was saved. A failure only warns, so that a full disk holds up no change."""
        try:
            await asyncio.to_thread(update_private, path, msgspec.json.encode(value))
        except Unwritable as error:
            warning = f"cannot save {subject} yet: {error}"
            self._log.warning(subject, f"{warning}. {advice}" if advice else warning)
            return False
        return True

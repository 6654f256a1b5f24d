"""Keeps the certificates of HTTPS and xDS current, by renewing them or by reading their files again."""

import asyncio
import importlib
import logging
from types import ModuleType

from node.agent.host import Host
from node.api.envoy.install import XdsPorts
from node.api.http.install import HttpApi
from node.config.settings import NodeConfig
from node.errors import PkiError
from node.jobs import AgentJob
from node.security.tls.https import TlsSettings, grpc_settings, https_settings
from raftstate.model.values.input_warnings import warn

log = logging.getLogger("lictor.certificates")


def install(host: Host, http: HttpApi, xds: XdsPorts) -> ApiCertificates:
    """Add the job that renews them, if the cluster issues them."""
    certificates = ApiCertificates(host, http, xds)
    if host.node.requests_api_certificate or host.node.renews_https_certificate:
        host.lifecycle.add_part(start=certificates.load_renewal)
        host.lifecycle.add_job(AgentJob.API_CERTIFICATE, certificates.renew)
    return certificates


class ApiCertificates:
    """Changes the certificates of the listeners while they run."""

    _renewal: ModuleType

    def __init__(self, host: Host, http: HttpApi, xds: XdsPorts) -> None:
        self._host = host
        self._http = http
        self._xds = xds

    async def load_renewal(self) -> None:
        """Import what `renew` needs. Few nodes do, and it is large."""
        name = "auto_encrypt" if self._host.node.requests_api_certificate else "https_renewal"
        self._renewal = await asyncio.to_thread(importlib.import_module, f"node.processes.startup.{name}")

    async def renew(self) -> None:
        """Renew them before they expire. Runs forever."""
        host = self._host
        node = host.node
        if node.requests_api_certificate:
            xds = self._xds.tls if node.grpc_tls_cert_file == node.https_cert_file else None
            listeners = [listener for listener in (self._http.tls, xds) if listener is not None]
            await self._renewal.renew_certificate(node, host.backend, host.agent.leaves, listeners)
        else:
            await self._renewal.renew_certificate(host.config, node, host.backend, self._http.tls)

    async def reload(self, node: NodeConfig, wanted: NodeConfig) -> list[str]:
        """Read their files again, and return the keys of those that have changed.

        ``wanted`` is what a restart would use. Raises PkiError, in which case nothing has changed.
        """
        uses = (("https", https_settings, self._http.tls), ("grpc_tls", grpc_settings, self._xds.tls))
        loaded = []
        for name, read, tls in uses:
            if tls is None:
                continue
            try:
                loaded.append((name, await asyncio.to_thread(read, node), tls))
            except PkiError as error:
                if not _drops_a_file(name, node, wanted):
                    raise
                text = f"{name}_port keeps its certificate and client CAs until the restart: {error}"
                log.warning("%s", text)
                warn(text)
        changed = []
        for name, settings, tls in loaded:
            before = tls.settings
            tls.change(settings)
            changed += [f"nodes.{node.name}.{name}_{key}" for key in _changed_files(before, tls.settings)]
        return changed


def _drops_a_file(listener: str, node: NodeConfig, wanted: NodeConfig) -> bool:
    """Whether the listener uses a file that is no longer named, which the operator may thus have deleted."""
    keys = (f"{listener}_cert_file", f"{listener}_client_ca_file")
    return any(getattr(node, key) and not getattr(wanted, key) for key in keys)


def _changed_files(before: TlsSettings, after: TlsSettings) -> list[str]:
    differs = {"cert_file": before.pair != after.pair, "client_ca_file": before.client_cas != after.client_cas}
    return [key for key, has_changed in differs.items() if has_changed]

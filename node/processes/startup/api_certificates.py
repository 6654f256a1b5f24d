"""Keeps the certificates of HTTPS and xDS current, by renewing them or by reading their files again."""

import asyncio
import importlib
from types import ModuleType

from node.agent.host import Host
from node.api.envoy.install import XdsPorts
from node.api.http.install import HttpApi
from node.config.settings import NodeConfig
from node.jobs import AgentJob
from node.security.tls.https import grpc_key_pair, has_certificate, has_https_certificate, https_key_pair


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
            contexts = [context for context in (self._http.tls, xds) if context is not None]
            await self._renewal.renew_certificate(node, host.backend, host.agent.leaves, contexts)
        else:
            await self._renewal.renew_certificate(host.config, node, host.backend, self._http.tls)

    async def reload(self, node: NodeConfig) -> None:
        """Read their files again. Raises PkiError, in which case nothing has changed."""
        uses = (
            (has_https_certificate, https_key_pair, self._http.tls),
            (has_certificate, grpc_key_pair, self._xds.tls),
        )
        pairs = [
            (await asyncio.to_thread(read, node), context)
            for exists, read, context in uses
            if context is not None and await asyncio.to_thread(exists, node)
        ]
        for pair, context in pairs:
            pair.load_into(context)

"""TLS origination to one external service."""

import asyncio
import logging
import ssl
from collections.abc import Callable

from proxy.clusters.external.resumption import TlsSessions
from proxy.clusters.external.tls import TlsConfigError, alpn_protocols, client_context, file_stamps
from proxy.net.tasks import Tasks
from raftstate.model.proxy.external import ExternalTls

log = logging.getLogger("lictor.proxy.outside")


class TlsOrigination:
    """The TLS context for one set of settings. It is loaded in a thread, and again when its files change."""

    def __init__(
        self, service: str, settings: ExternalTls, protocol: str, tasks: Tasks, on_load: Callable[[], None]
    ) -> None:
        self.settings = settings
        self.error = ""
        """Why the files cannot be used; empty if they can."""
        self.sessions = TlsSessions()
        """The resumable sessions of the current context."""
        self._service, self._protocol, self._tasks, self._on_load = service, protocol, tasks, on_load
        self._context: ssl.SSLContext | None = None
        self._stamps = file_stamps(settings)
        self._loading = tasks.spawn(self._load())

    def tick(self) -> None:
        """Reload the files if they have changed. Connections use the old context until then."""
        if self._loading.done() and (stamps := file_stamps(self.settings)) != self._stamps:
            self._stamps = stamps
            self._loading = self._tasks.spawn(self._load())

    async def _load(self) -> None:
        try:
            context = await asyncio.to_thread(client_context, self.settings, alpn_protocols(self._protocol))
        except TlsConfigError as error:
            log.warning("cannot call %s: %s", self._service, error)
            self._context, self.error = None, str(error)
        else:
            self._context, self.error = context, ""
        self.sessions = TlsSessions()
        self._on_load()

    async def context(self) -> ssl.SSLContext:
        """Return the context, once it is loaded. Raises :class:`TlsConfigError`."""
        if self._context is None and not self._loading.done():
            await asyncio.wait([self._loading])
        if self._context is None:
            raise TlsConfigError(self.error)
        return self._context

    def server_name(self, host: str) -> str:
        """Return the SNI for a host, which its certificate must match."""
        return self.settings.sni or host.rstrip(".")

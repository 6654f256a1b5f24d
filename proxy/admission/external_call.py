# mypy: disable-error-code="explicit-override"
"""One call to an external service that is served as HTTP."""

import asyncio

from proxy.admission.call import Call, LiveCalls
from proxy.admission.external_http import ExternalHttp
from proxy.admission.service import AppService
from proxy.authz import Decision
from proxy.errors import ConnectFailed, HostDenied
from proxy.mux.core import MuxStream
from proxy.net.channel import EarlyBuffer
from proxy.router.external import EgressClient
from raftstate.model.values.identity import Identity


class ExternalHttpCall(Call):
    """A connection from the mesh that has no dedicated upstream connection: its requests use the service's pools.

    The call is accepted only once the service is known to be reachable. Until then, the caller can still try another
    gateway.
    """

    def __init__(
        self,
        service: AppService,
        live: LiveCalls,
        stream: MuxStream,
        identity: Identity,
        decision: Decision,
        certificate_sha256: str,
    ) -> None:
        super().__init__(service, live, stream, identity, decision, certificate_sha256)
        self.http = True
        self._stream = stream
        self._preconnecting: asyncio.Task[None] | None = None

    def start(self) -> None:
        http = self._service.http
        assert isinstance(http, ExternalHttp)
        if not http.cluster.needs_preconnect(self._stream.dialed):
            self._accept(http)
        else:
            buffer = EarlyBuffer(self._stream)
            self._stream.peer = buffer
            self._preconnecting = self._service.tasks.spawn(self._preconnect(http, buffer))

    async def _preconnect(self, http: ExternalHttp, early: EarlyBuffer) -> None:
        try:
            await http.cluster.preconnect(self._stream.dialed, self.identity)
        except HostDenied as error:
            self._preconnecting = None
            self._deny(str(error))
            return
        except ConnectFailed as error:
            self._preconnecting = None
            self._app_down(str(error))
            return
        self._preconnecting = None
        self._accept(http)
        early.release(self._stream.peer)

    def _accept(self, http: ExternalHttp) -> None:
        traffic = self._service.traffic
        self._stream.accept()
        counters = traffic.requests_of(self.identity)
        client = EgressClient(
            self._stream, http.cluster, counters, self.identity, self.end, self.stats, traffic.bad_response
        )
        client.certificate_sha256 = self.certificate_sha256
        http.route(client)

    def end(self) -> None:
        super().end()
        task, self._preconnecting = self._preconnecting, None
        if task is not None:
            task.cancel()

    def stream_closed(self, stream: MuxStream) -> None:
        if self._preconnecting is not None:  # otherwise the call ends with its HTTP connection
            self.end()

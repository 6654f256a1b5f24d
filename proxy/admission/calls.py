"""Admission of calls to the local app: each mux stream, and each connection of another kind of peer, needs an
intention.

Whenever intentions or revocations change, live calls are authorized again, and those no longer allowed are cut.
"""

from __future__ import annotations

import asyncio
import logging
import time

from proxy.admission.call import Call, LiveCalls
from proxy.admission.http import AppHttp
from proxy.admission.service import AppService
from proxy.authz import Decision
from proxy.channels.socket_channel import SocketChannel
from proxy.config import configuration as sections
from proxy.config.configuration import LAST_CALLS_S, Configuration
from proxy.logs.limited_log import LimitedLog
from proxy.mux import frames
from proxy.mux.core import MuxStream
from proxy.mux.session import MuxSession
from proxy.mux.trials import ANSWER_S, tried_service
from proxy.telemetry.metrics import Metrics
from raftstate.model.identity import Identity

log = logging.getLogger("lictor.proxy.inbound")

CALLS_MAX = 50_000


class InboundCalls:
    """The calls to the local app: admits them, and keeps those that live."""

    def __init__(self, config: Configuration, service: AppService, metrics: Metrics) -> None:
        self.service = service
        self.live = LiveCalls()
        self.draining = False
        self.was_called = False
        """Whether a stream has ever arrived; until then an external service has no traffic to report."""
        self.external_services: dict[str, InboundCalls] = {}
        """For a terminating gateway: the admission of each external service, by its name in lower case."""
        self._config = config
        self._mode = config.mode
        self._metrics = metrics
        self._log = LimitedLog(log)
        self._last_calls: asyncio.TimerHandle | None = None
        """Ends the live calls after our instance was deregistered."""

    @property
    def http(self) -> AppHttp:
        """The app's HTTP connections."""
        return self.service.http

    def tick(self, now: float) -> None:
        """End calls whose app did not accept in time. Called every second."""
        self.live.tick(now)

    def drain(self) -> None:
        """Admit no more calls; HTTP connections end with the request in flight."""
        self.draining = True
        if (http := self.service.http_if_used) is not None:
            http.drain()

    def close(self) -> None:
        """Drop the remaining connections to the app."""
        if self._last_calls is not None:
            self._last_calls.cancel()
        for app in list(self.service.apps):
            app.abort()
            app.transport.abort()  # one that is closing may wait for an app that reads nothing

    # Admission

    def admit_stream(self, session: MuxSession, stream: MuxStream) -> None:
        """Admit a stream that a peer opened, or refuse it."""
        self.was_called = True
        identity, service = session.identity, self.service
        tried = tried_service(stream.service)
        if (
            self.external_services
            and (found := self.external_services.get((tried or stream.service).lower())) is not None
        ):
            found.admit_stream(session, stream)
            return
        if tried:
            service.tasks.spawn(self._answer_probe(stream, identity, tried))
            return
        if (refusal := self._refusal(identity, stream.service)) is not None:
            code, text = refusal
            stream.refuse(code, text)
            return
        call = Call(
            service, self.live, stream, identity, service.authorizer.authorize(identity), session.certificate_sha256
        )
        stream.owner = call
        call.start()

    async def _answer_probe(self, stream: MuxStream, identity: Identity, tried: str) -> None:
        """Report whether a call would succeed, without the app seeing it.

        Nothing is counted or logged: the app of the caller has not called.
        """
        service, refusal = self.service, self._check(identity, tried)
        if refusal is not None and not (refusal[2] is not None and service.authorizer.audits):
            stream.refuse(*refusal[:2])
            return
        try:
            async with asyncio.timeout(min(service.connect_timeout_s, ANSWER_S)):
                await service.cluster.probe()
        except OSError as error:  # also when the time has passed
            stream.refuse(frames.APP_DOWN, error.strerror or str(error) or "no answer")
            return
        stream.refuse(frames.NORMAL, service.diagnose(identity.service))

    def admit_connection(self, channel: SocketChannel, identity: Identity, certificate_sha256: str) -> Call | None:
        """Admit a TLS connection without mux, or close it and return None."""
        if self._refusal(identity, "") is not None:
            channel.abort()
            return None
        service = self.service
        call = Call(service, self.live, channel, identity, service.authorizer.authorize(identity), certificate_sha256)
        call.start()
        return call

    def _refusal(self, identity: Identity, service: str) -> tuple[int, str] | None:
        """Return code and text if a call is to be refused, and report that it is."""
        found = self._check(identity, service)
        if found is None:
            return None
        code, text, decision = found
        if decision is not None and self.service.authorizer.audits:
            if not self.service.authorizer.needs_http(decision):  # else each request is audited
                self.service.authorizer.audit(identity, decision)
            return None
        if decision is not None:
            self.service.traffic.callers.refused_connection(identity.service, decision, time.time())
        cause = frames.CODE_NAMES[code]
        self.service.traffic.connection_ended(identity, cause, 0, 0.0)
        caller = f"{identity.service} ({identity.instance or 'no instance'})"
        self.service.traffic.connection_refused(cause, f"call from {caller}: {text}")
        return code, text

    def _check(self, identity: Identity, service: str) -> tuple[int, str, Decision | None] | None:
        """Return code and text of a refusal, with the decision if it is the intentions'; None to admit the call."""
        config = self._config
        me = config.self
        if not config.ready or me is None:
            return frames.NOT_READY, f"sidecar still awaits: {', '.join(config.missing())}", None
        if self.draining:
            return frames.DRAINING, "sidecar is draining", None
        if not config.registered:
            return frames.NOT_READY, f"{me.service_id} was deregistered", None
        if service and service.lower() != me.service.lower():
            return frames.WRONG_SERVICE, f"this is {me.service}, not {service}", None
        if self.external_services:
            text = "is a gateway and only forwards to the external service a caller names; older releases name none"
            return frames.WRONG_SERVICE, f"{me.service_id} {text}", None
        if unavailable := self.service.cluster.unavailable():
            return frames.APP_DOWN, unavailable, None
        most = min(CALLS_MAX, self.service.setting("max_inbound_connections", CALLS_MAX))
        if len(self.live.all) >= most:
            return frames.TOO_MANY, f"{most:g} calls are live already", None
        decision = self.service.authorizer.authorize(identity)
        return None if decision.allowed else (frames.DENIED, decision.reason, decision)

    # Changes

    def follow(self, changed: set[str]) -> None:
        """Act on the sections of the configuration that have changed: withdrawals first."""
        config = self._config
        if changed & {sections.POLICY, sections.SELF, sections.REGISTERED}:
            if sections.SELF in changed:
                config.policy_version += 1  # decisions are about the service and instance that we are
            self.recheck()
        if changed & {sections.SELF, sections.JWT, sections.LIMITS, sections.TESTS}:
            self.service.configure_http()

    def recheck(self) -> None:
        """Authorize live calls again after a change of the policy, and cut those that are no longer allowed.

        Once our instance is deregistered no call is, but those in flight have :data:`LAST_CALLS_S` to end.
        """
        if self._config.registered:
            if self._last_calls is not None:
                self._last_calls.cancel()
                self._last_calls = None
        elif self._last_calls is None:
            self._last_calls = asyncio.get_running_loop().call_later(LAST_CALLS_S, self._cut_denied_calls)
            return
        self._cut_denied_calls()

    def _cut_denied_calls(self) -> None:
        """Cut the live calls that are not allowed.

        Of a call that is served as HTTP each request in flight is authorized by itself; the allowed ones go on.
        """
        sources: set[tuple[str, str]] = set()
        switched, self._mode = self._mode != self._config.mode, self._config.mode
        for call in list(self.live.all):
            decision = self.service.authorizer.authorize(call.identity)
            before, call.decision = call.decision, decision
            if not decision.allowed and not self.service.authorizer.audits:
                self._cut(call, decision.reason)
            elif call.http and (switched or (decision.permissions and decision.permissions != before.permissions)):
                sources.add((call.identity.service, call.identity.instance))
            elif not call.http and decision.permissions and decision.permissions != before.permissions:
                self._cut(call, f"its requests cannot be decided: {decision.reason}")
        http = self.service.http_if_used
        if sources and http is not None and (ended := http.manager.recheck(sources)):
            self._metrics.count("lictor_cut_total", ended, direction="inbound", reason="denied")
            services = ", ".join(sorted({service for service, _ in sources}))
            text = f"{ended} requests of {services} ended: the permissions that changed do not allow them"
            self._log.warning("requests ended by permissions", text)

    def _cut(self, call: Call, reason: str) -> None:
        cause = "denied" if self._config.registered else "deregistered"
        self._metrics.count("lictor_cut_total", direction="inbound", reason=cause)
        self._log.warning(f"cut {reason}", f"live call from {call.identity.service} ended: {reason}")
        call.cut(frames.DENIED, reason)

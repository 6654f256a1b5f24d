"""External authorization: asks servers about each inbound request that intentions allow.

This is forward authentication for sidecars, with the protocols of Envoy's ``ext_authz`` filter. Every failure rejects
the request.
"""

from collections.abc import Callable
from typing import override

from proxy.authz import Request
from proxy.authz.client_cert import client_cert_header, spiffe_uri
from proxy.external_authz.check import Allowed, Check, Denied, unprotected
from proxy.filters.client_cert import own_uri_of
from proxy.filters.context import FilterContext
from proxy.filters.forward_auth import AuthServiceFilter, ambiguity_of, relayed_headers
from proxy.filters.route import RouteFilter
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter, Pause
from proxy.message.head import CLIENT_CERT, ResponseHead
from proxy.message.headers import HeaderNames, headers_of
from proxy.message.local_reply import AUTHZ_DENIED, AUTHZ_UNAVAILABLE, BAD_REQUEST, LocalReply
from proxy.router.app_client import AppClient
from proxy.router.router import Router
from proxy.router.subrequest import KeepClientCert, SubrequestFailed, Subrequests
from raftstate.model.proxy.external_authz import ExternalAuthz
from raftstate.model.proxy.normalization import KEEP_ADVICE
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.proxy.traffic import RefusalKind

RouterLookup = Callable[[str], Router | None]
_FORWARDED_PROTO = b"x-forwarded-proto"
_NO_PATH = LocalReply(400, BAD_REQUEST, "this service accepts only requests for a path")


class _Server:
    """One authorization server, behind its upstream."""

    def __init__(self, settings: ExternalAuthz, router_of: RouterLookup) -> None:
        # Imported late: most sidecars have no such server.
        from proxy.external_authz.grpc_service import GrpcService
        from proxy.external_authz.http_service import HttpService

        self._settings = settings
        self._router_of = router_of
        self._protocol = GrpcService(settings) if settings.grpc else HttpService(settings)
        self._subrequests: Subrequests | None = None

    async def authorize(self, check: Check) -> Allowed | LocalReply:
        settings = self._settings
        head, body = self._protocol.request(check)
        try:
            response = await self._client().send(settings.service, head, body, settings.timeout_s)
            decision = self._protocol.decision(response)
        except SubrequestFailed as error:
            return LocalReply(settings.status_on_error, AUTHZ_UNAVAILABLE, f"{settings.description} failed: {error}")
        if isinstance(decision, Denied):
            headers = relayed_headers(unprotected(decision.headers))
            body = b"" if decision.status in (204, 304) else decision.body
            return LocalReply(decision.status, AUTHZ_DENIED, f"denied by {settings.description}", headers, body)
        return decision

    def _client(self) -> Subrequests:
        router = self._router_of(self._settings.upstream)
        if router is None:
            raise SubrequestFailed("its instances are not known yet")
        if self._subrequests is None or self._subrequests.router is not router:
            route = RouteFilter(router, normalizes=False, limiter=None)
            self._subrequests = Subrequests(router, route, KeepClientCert(), http2=self._settings.grpc)
        return self._subrequests


class ExternalAuthzFilter(AuthServiceFilter):
    """Forwards a request once all servers have allowed it. They and the app get the same, normalized path."""

    def __init__(self, me: SidecarSelf, router_of: RouterLookup) -> None:
        super().__init__(HeaderNames(name.encode() for item in me.external_authz for name in item.identity_headers))
        self._me = me
        self._own_uri = own_uri_of(me)
        self._servers = [_Server(settings, router_of) for settings in me.external_authz]

    @override
    def on_request(self, exchange: Exchange) -> LocalReply | Pause | None:
        self.remove_identity_headers(exchange)
        exchange.keep_trailers = False
        return self._normalize(exchange) or ambiguity_of(exchange) or Pause(self._authorize(exchange))

    def _normalize(self, exchange: Exchange) -> LocalReply | None:
        if exchange.method == b"CONNECT" or not exchange.target.startswith(b"/"):
            return _NO_PATH
        request = Request(exchange.method_name, exchange.target.decode("latin-1"))
        request.normalization = self._me.normalization
        if request.strict_ambiguity:
            advice = f": to allow it, {KEEP_ADVICE}" if request.has_escaped_slash else ""
            text = f"{request.strict_ambiguity}, which external authorization rejects{advice}"
            return LocalReply(400, BAD_REQUEST, text).of_kind(RefusalKind.AMBIGUOUS_PATH.value)
        exchange.target = request.forward_target.encode("latin-1")
        return None

    async def _authorize(self, exchange: Exchange) -> LocalReply | None:
        approvals: list[Allowed] = []
        for server in self._servers:
            outcome = await server.authorize(self._check_of(exchange))
            if isinstance(outcome, LocalReply):
                return outcome
            exchange.headers = outcome.edited_headers(exchange.headers)
            exchange.target = outcome.edited_target(exchange.target)
            approvals.append(outcome)
        exchange.set_filter_state(self, approvals)
        return None

    @override
    def on_response(self, exchange: Exchange, response: ResponseHead) -> None:
        approvals = exchange.filter_state(self)
        if isinstance(approvals, list):
            for approval in approvals:
                response.headers = approval.edited_response(response.headers)

    def _check_of(self, exchange: Exchange) -> Check:
        client = exchange.client
        assert isinstance(client, AppClient)
        headers = exchange.headers
        if headers.first(_FORWARDED_PROTO) is None:
            scheme = b"https" if client.identity.service else b"http"
            headers = headers.plus(headers_of([(_FORWARDED_PROTO, scheme)]))
        if not client.identity.service:
            return Check(exchange, headers, "", self._own_uri, self._me)
        certificate = client_cert_header(client.identity, self._own_uri, client.certificate_sha256)
        headers = headers.plus(headers_of([(CLIENT_CERT, certificate)]))
        return Check(exchange, headers, spiffe_uri(client.identity), self._own_uri, self._me)

    @override
    def on_local_reply(self, exchange: Exchange, reply: LocalReply) -> LocalReply:
        """Keep the server's name and errors from the caller, which may relay the response to anyone."""
        if reply.reason is AUTHZ_UNAVAILABLE:
            return reply.with_message("external authorization is unavailable")
        if reply.reason is AUTHZ_DENIED:
            return reply.with_message("denied by external authorization")
        return reply


def build(context: FilterContext) -> Filter | None:
    """Return the filter for the inbound requests of a service with external authorization."""
    me = context.me
    if me is None or not me.external_authz or context.router_of is None:
        return None
    return ExternalAuthzFilter(me, context.router_of)

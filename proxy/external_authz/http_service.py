"""The HTTP protocol: the server gets the request without its body, and allows it by responding with 200. Pure."""

from collections.abc import Iterable

from proxy.external_authz.check import Action, Allowed, Check, Denied, joined, unprotected
from proxy.message.head import CLIENT_CERT, RequestView
from proxy.message.headers import Field, headers_of
from proxy.router.subrequest import Subrequest, SubrequestFailed
from raftstate.model.proxy.external_authz import CALLER_HEADER, ExternalAuthz
from raftstate.model.values.regex import compile_regex

_REMOVALS = b"x-envoy-auth-headers-to-remove"


class _Patterns:
    def __init__(self, patterns: Iterable[str]) -> None:
        self._regexes = [compile_regex(pattern, ignore_case=True) for pattern in patterns]

    def select(self, fields: Iterable[Field]) -> list[Field]:
        return [field for field in fields if self._matches(field[0].decode("latin-1"))]

    def _matches(self, name: str) -> bool:
        return any(regex.fullmatch(name) for regex in self._regexes)


class HttpService:
    """Encodes the checks for one server, and decodes its decisions."""

    def __init__(self, settings: ExternalAuthz) -> None:
        self._path_prefix = settings.path_prefix.encode()
        self._added = {name.encode(): value.encode() for name, value in settings.added_headers}
        self._sent = _Patterns(settings.request_headers)
        self._upstream = _Patterns(settings.upstream_headers)
        self._appended = _Patterns(settings.appended_headers)
        self._success = _Patterns(settings.success_headers)
        self._denial = _Patterns(settings.denial_headers or (".*",))

    def request(self, check: Check) -> tuple[RequestView, bytes]:
        """Return the head and the body of the request to the server."""
        received = joined(check.headers)
        fields = {b"host": received.get(b"host", b"")}
        fields.update(self._sent.select(unprotected(received.items())))
        fields.update(self._added)
        if check.source_uri:
            fields[CLIENT_CERT] = received[CLIENT_CERT]
            fields[CALLER_HEADER.encode()] = check.source_uri.encode()
        fields[b"content-length"] = b"0"
        target = self._path_prefix + check.exchange.target
        return RequestView(check.exchange.method, target, headers_of(fields.items())), b""

    def decision(self, response: Subrequest) -> Allowed | Denied:
        """Return what the server has decided. Raises :class:`SubrequestFailed`."""
        if response.status >= 500:
            raise SubrequestFailed(f"it responded with {response.status}")
        if response.status != 200:
            return Denied(response.status, self._denial.select(response.fields), bytes(response.body))
        removals = b",".join(value for name, value in response.fields if name == _REMOVALS)
        return Allowed(
            set_headers=self._upstream.select(response.fields),
            added_headers=self._appended.select(response.fields),
            removed_headers=[name.strip() for name in removals.split(b",")],
            response_headers=[(Action.APPEND, field) for field in self._success.select(response.fields)],
        )

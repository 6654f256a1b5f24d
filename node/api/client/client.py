"""A blocking client of an agent's HTTP API.

It retries for a bounded time during a leader election, and tags each write with ``X-Lictor-Request-Id``. The cluster
applies each request id only once, so retries are safe. Consul ignores the id, so it gets each write only once.
"""

import json
import os
import socket
import time
import urllib.parse
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import IO, Any, NamedTuple, Self, TypedDict, Unpack, override
lazy from http import HTTPStatus

from node.api.client.address import DEFAULT_ADDRESS, AgentAddress
from node.api.client.errors import (
    CONNECTION_LIMIT_ADVICE,
    CONNECTION_LIMIT_RESPONSE,
    AgentDown,
    ApiError,
    Busy,
    NoAgent,
    NoLeader,
    NoResponse,
    OutcomeUnknown,
    Rejected,
    TimedOut,
)
from node.api.client.exchange import ResponseStream, send_request
from node.api.client.idle_connections import IdleConnections
from node.api.client.response import Response
from node.api.client.retries import Retries
from node.api.client.subject import OnConnect, Params, require_utf8
from node.api.client.subjects import Subjects
from node.api.client.tls_settings import TlsSettings
from node.multicluster.consul_fallback import FORWARDED_HEADER
from raftstate.model import reason_codes as reasons
from raftstate.model.reason_codes import REASON_HEADER
from raftstate.model.values.address import without_password
from raftstate.model.values.input_warnings import WARNING_HEADER, warn
from raftstate.user_errors import UsageError, UserFacingError
lazy from node.api.client.tls import certificate_error, handshake_error

DEFAULT_WAIT_S = 10.0
TIMED_OUT = "timed out"
GRACE_S = 2.0
"""Extra time beyond our own deadline. The agent waits for a leader too, and its error is more useful than a timeout.
"""
TOKEN_CHECK_S = 2.0
"""How long an agent that is cut off may try to check a token."""
PROBE_TIMEOUT_S = 1.0
REDIRECTS_MAX = 10
_REDIRECTS = (301, 302, 307, 308)
_SET_ADDRESS = "set the agent's address with -http-addr or LICTOR_HTTP_ADDR"
REQUEST_ID_HEADER = "X-Lictor-Request-Id"
UNREACHABLE_ADVICE = (
    "Start one with lictor cluster up, or lictor agent -config FILE -node NAME; or set another address with "
    "-http-addr or LICTOR_HTTP_ADDR"
)

Connect = Callable[[float], socket.socket]
"""Returns a connection with a timeout in seconds. Raises OSError."""
LOCAL_PATHS = ("/v1/agent/", "/v1/event/list")
"""The endpoints that ignore ``?dc=``."""
VERSION_PATH = "/v1/agent/version"


class Request(NamedTuple):
    """An API request. Retries reuse its id."""

    method: str
    path: str
    params: Params = ()
    body: bytes | Iterator[bytes] | None = None
    id: str = ""
    """Set for writes."""
    may_be_applied: bool = False
    """Whether an earlier attempt is unconfirmed. The agent then does not forward it to Consul, which ignores ids."""
    into: IO[bytes] | None = None
    """The file for the body of a successful response."""


class ClientOptions(TypedDict, total=False):
    """The keyword-only arguments of `ApiClient`."""

    query: dict[str, str] | None
    datacenter: str
    basic_auth: str
    headers: dict[str, str] | None
    before_write: Callable[[], None] | None
    unreachable_advice: str
    closed_advice: str
    connect: Connect | None
    idle: IdleConnections | None


class ClientSettings(ClientOptions, total=False):
    """All arguments of `ApiClient`."""

    address: str
    wait_s: float
    token: str
    tls: TlsSettings | None


class ApiClient(Subjects):
    """One agent's HTTP API. `Subjects` has its routes; this class sends the requests."""

    def __init__(
        self,
        address: str = DEFAULT_ADDRESS,
        wait_s: float = DEFAULT_WAIT_S,
        token: str = "",
        tls: TlsSettings | None = None,
        *,
        query: dict[str, str] | None = None,
        datacenter: str = "",
        basic_auth: str = "",
        headers: dict[str, str] | None = None,
        before_write: Callable[[], None] | None = None,
        unreachable_advice: str = UNREACHABLE_ADVICE,
        closed_advice: str = "",
        connect: Connect | None = None,
        idle: IdleConnections | None = None,
    ) -> None:
        self.address = address
        """``host:port``, ``http://host:port``, ``https://host:port`` or ``unix:///path``."""
        self.wait_s = wait_s
        self.token = token
        self.tls = tls or TlsSettings()
        self.query = query or {}
        """Parameters added to every read, such as ``stale``."""
        self.datacenter = datacenter
        self.basic_auth = basic_auth
        """The ``Authorization`` header for a proxy in front of the agent."""
        self.headers = headers or {}
        """Headers added to every request."""
        self.before_write = before_write
        """Runs before each attempt of a write, and may raise UserFacingError to prevent it."""
        self.unreachable_advice = unreachable_advice
        self.closed_advice = closed_advice
        """Added to the error if the agent accepts a connection, and then closes it."""
        self.connect = connect
        """If set, it replaces connecting to the address."""
        self.idle = idle
        """If set, requests reuse connections."""
        self.request_ids: Iterator[str] = iter(_new_request_id, "")
        """The IDs of its writes. A copy has its own."""

    def _settings(self) -> dict[str, Any]:
        """Return the arguments that create a copy of this client."""
        return {
            "address": self.address,
            "wait_s": self.wait_s,
            "token": self.token,
            "tls": self.tls,
            "query": self.query,
            "datacenter": self.datacenter,
            "basic_auth": self.basic_auth,
            "headers": self.headers,
            "before_write": self.before_write,
            "unreachable_advice": self.unreachable_advice,
            "closed_advice": self.closed_advice,
            "connect": self.connect,
            "idle": self.idle,
        }

    def copy_with(self, **changes: Unpack[ClientSettings]) -> Self:
        """Return a client with the same settings, except for ``changes``."""
        settings: dict[str, Any] = {**self._settings(), **changes}
        return type(self)(**settings)

    @classmethod
    def like(cls, other: ApiClient, **changes: Unpack[ClientSettings]) -> Self:
        """Return a client of this class with the settings of one of any class, except for ``changes``."""
        settings: dict[str, Any] = {**ApiClient._settings(other), **changes}
        return cls(**settings)

    @cached_property
    def endpoint(self) -> AgentAddress:
        """The parsed address. Raises :class:`UsageError`."""
        return AgentAddress.parse(self.address)

    @property
    def credentials(self) -> dict[str, str]:
        """The authentication headers."""
        headers = {"X-Consul-Token": self.token, "Authorization": self.basic_auth}
        return {name: value for name, value in headers.items() if value}

    @override
    def get(
        self,
        path: str,
        params: Params = (),
        *,
        allow_404: bool = False,
        accepted: tuple[int, ...] = (),
        blocking_wait_s: float = 0.0,
        into: IO[bytes] | None = None,
    ) -> Response[Any]:
        """Send a GET. A status other than 200 is an error unless ``allow_404`` or ``accepted`` permits it.

        ``blocking_wait_s`` is the wait time of a blocking query, which is added to the timeout. With ``into``, the
        body of a 200 replaces that file's content, and is not returned.
        """
        statuses = (200, *accepted, *([404] if allow_404 else ()))
        request = Request("GET", path, params, into=into)
        return self._request_with_retries(request, statuses, blocking_wait_s=blocking_wait_s)

    @override
    def put(self, path: str, body: Any = None, params: Params = (), *, takes_s: float = 0.0) -> Response[Any]:
        """Write with PUT; ``body`` is sent as JSON unless it is bytes. See `write` for ``takes_s``."""
        return self.write("PUT", path, body, params, takes_s=takes_s)

    @override
    def write(
        self,
        method: str,
        path: str,
        body: Any = None,
        params: Params = (),
        *,
        allow_404: bool = False,
        once: bool = False,
        takes_s: float = 0.0,
    ) -> Response[Any]:
        """Send a write, retrying until it is confirmed or the deadline passes. The request id makes retries safe.

        Set `once` if a second attempt would undo the first: the write is then not retried if it may have been
        applied. ``takes_s`` is how long the agent itself may wait for other systems; it is added to the timeout.
        """
        payload = body if isinstance(body, bytes) or body is None else _encode(body)
        request = Request(method, path, params, payload, next(self.request_ids))
        accepted = (200, 404) if allow_404 else (200,)
        return self._request_with_retries(request, accepted, once=once, blocking_wait_s=takes_s)

    @override
    def read_stream(
        self, path: str, params: Params = (), *, idle_timeout_s: float | None = 60.0, on_connect: OnConnect = None
    ) -> Iterator[bytes]:
        """Stream the body of a GET, such as a snapshot. ``idle_timeout_s=None`` disables the idle timeout."""
        request = Request("GET", path, params)
        try:
            with self._exchange(request, timeout_s=idle_timeout_s or 60.0, on_connect=on_connect) as response:
                if response.status != 200:
                    raise error_for(response.status, response.read(), response.headers.get(REASON_HEADER))
                response.sock.settimeout(idle_timeout_s)
                yield from response.blocks()
        except _ConnectionLost as error:
            raise ApiError(f"the response was cut short: {error}; nothing usable was received") from None

    @override
    def put_stream(
        self, path: str, blocks: Iterator[bytes], *, idle_timeout_s: float = 120.0, on_connect: OnConnect = None
    ) -> Response[Any]:
        """PUT a body in chunks, without retries. Return the response even if it is an error; see :func:`error_for`.

        Raises :class:`OutcomeUnknown`, with the reason as its cause, if the connection is lost.
        """
        request = Request("PUT", path, body=blocks, id=_new_request_id())
        try:
            with self._exchange(request, timeout_s=idle_timeout_s, on_connect=on_connect) as response:
                return Response(response.status, response.headers, response.read())
        except _ConnectionLost as error:
            raise self._connection_lost_error("PUT", str(error)) from error

    def _request_with_retries(
        self, request: Request, accepted: tuple[int, ...], *, once: bool = False, blocking_wait_s: float = 0.0
    ) -> Response[Any]:
        retries = Retries(self.wait_s, is_write=request.method != "GET", once=once)
        while True:
            timeout_s = retries.start_attempt() + blocking_wait_s + GRACE_S
            try:
                response = self._attempt(request, timeout_s, retries.unconfirmed)
            except NoAgent as error:
                problem = retries.after_no_agent(error)
            except _ConnectionLost as error:
                retries.count_lost_connection()
                problem = retries.unconfirmed or self._connection_lost_error(request.method, str(error))
            else:
                if response.status in accepted:
                    return response
                problem = retries.after_error_response(self._response_error(response))
            time.sleep(retries.delay_s_after(problem))
            request = request._replace(may_be_applied=retries.unconfirmed is not None)

    def _attempt(self, request: Request, timeout_s: float, unconfirmed: ApiError | None) -> Response[Any]:
        """Send a request once. Raises ``unconfirmed`` instead of repeating a write that Consul may have applied."""
        if unconfirmed is not None and not self._is_lictor:
            raise unconfirmed
        if request.method != "GET" and self.before_write is not None:
            self.before_write()
        with self._exchange(request, timeout_s=timeout_s) as response:
            if request.into is None or response.status != 200:
                return Response(response.status, response.headers, response.read())
            _store(response.blocks(), request.into)
            return Response(response.status, response.headers, b"")

    def _response_error(self, response: Response[Any]) -> ApiError:
        error = error_for(response.status, response.body, response.headers.get(REASON_HEADER))
        if isinstance(error, Rejected):
            error.address = self.address
        return error

    @cached_property
    def _is_lictor(self) -> bool:
        """Whether the agent is Lictor's, not Consul's. Raises the errors of `_exchange` while that is unknown."""
        local = self.copy_with(datacenter="", query={})
        with local._exchange(Request("GET", VERSION_PATH), timeout_s=GRACE_S) as response:
            status = response.status
            body = response.read()
        if status == 429 or status >= 500:
            raise _ConnectionLost(f"status {status}")
        return _is_lictor_version(status, body)

    def runs_consul(self) -> bool:
        """Return whether the agent is Consul's. It is asked each time, because both use the same port."""
        response = self.copy_with(datacenter="", query={}).get(VERSION_PATH, accepted=(403, 404))
        return not _is_lictor_version(response.status, response.body)

    def _connection_lost_error(self, method: str, reason: str) -> ApiError:
        if method == "GET" and self.is_reachable(PROBE_TIMEOUT_S + TOKEN_CHECK_S):
            return NoResponse(
                f"the agent at {self.address} is running, but got no response from the cluster in time ({reason}). "
                "See: lictor members -stale; lictor cluster status"
            )
        if method == "GET":
            return NoAgent(f"lost the connection to the agent at {self.address}: {reason}")
        if reason == TIMED_OUT and self.is_reachable():
            return OutcomeUnknown(
                f"the agent at {self.address} is running, but the servers did not confirm the write in time; it may "
                "or may not have been applied. Check the leader and any datacenter links with lictor status, check "
                "the result, then run the command again"
            )
        return OutcomeUnknown(
            f"the agent at {self.address} disconnected before it responded ({reason}); the write may or may not "
            "have been applied. Check the result, then run the command again"
        )

    @cached_property
    def own_datacenter(self) -> str:
        """The agent's own datacenter."""
        local = self.copy_with(datacenter="", query={})
        try:
            return str(local.catalog.datacenters().fetch()[0])
        except NoLeader, Rejected:  # that endpoint needs a server, and this one a token
            return str(local.agent.info().fetch()["Config"]["Datacenter"])

    def require_own_datacenter(self) -> None:
        """Raise :class:`UsageError` if ``-datacenter`` is not the agent's own."""
        if self.datacenter and self.datacenter.lower() != self.own_datacenter.lower():
            raise UsageError(
                f"this command acts on the agent that it connects to, which is in {self.own_datacenter}, so it "
                f"cannot use -datacenter {self.datacenter}. Run it against an agent in {self.datacenter}"
            )

    def is_reachable(self, timeout_s: float = PROBE_TIMEOUT_S) -> bool:
        """Return whether the agent responds to a request that does not involve the servers."""
        try:
            with self._exchange(Request("GET", VERSION_PATH), timeout_s=timeout_s):
                return True
        except _ConnectionLost, UserFacingError:
            return False

    @contextmanager
    def _exchange(
        self, request: Request, *, timeout_s: float, on_connect: OnConnect = None
    ) -> Iterator[ResponseStream]:
        """Send one request, follow its redirects, and release the connection once the response is read.

        Raises :class:`NoAgent` if nothing was sent, and :class:`_ConnectionLost` for a later failure.
        """
        if request.path.startswith(LOCAL_PATHS) and request.path != VERSION_PATH:
            self.require_own_datacenter()
        client = self
        for _ in range(REDIRECTS_MAX + 1):
            with client._send(request, timeout_s, on_connect) as response:
                location = response.headers.get("Location", "") if response.status in _REDIRECTS else ""
                if location and not location.startswith("/v1/"):  # that is Consul's own response to a path like a//b
                    client = client._redirected(request, response)
                    continue
                if not location and response.headers.get("Content-Type", "").lower().startswith("text/html"):
                    raise client._web_server_error(request, response.status)
                for warning in response.headers.get_all(WARNING_HEADER):
                    warn(warning)
                yield response
                return
        raise NoAgent(f"{self.address} redirects more than {REDIRECTS_MAX} times: {_SET_ADDRESS}")

    @contextmanager
    def _send(self, request: Request, timeout_s: float, on_connect: OnConnect) -> Iterator[ResponseStream]:
        response = None
        try:
            response = self._send_on_idle(request, timeout_s, on_connect)
            response = response or self._send_on(self._connect(timeout_s), request, on_connect)
            yield response
        except OSError as error:
            raise self._exchange_error(error) from error
        finally:
            if response is not None:
                self._release(response)

    def _connect(self, timeout_s: float) -> socket.socket:
        try:
            return self.connect(timeout_s) if self.connect else self.endpoint.connect(self.tls, timeout_s)
        except (OSError, UnicodeError) as error:
            raise self._connect_error(error) from None

    def _send_on_idle(self, request: Request, timeout_s: float, on_connect: OnConnect) -> ResponseStream | None:
        """Return None if the request needs a new connection. Raises OSError if it may have been received."""
        if self.idle is None:
            return None
        is_read = request.method == "GET"
        sock = self.idle.take(self.address) if is_read else self.idle.take_for_write(self.address)
        if sock is None:
            return None
        try:
            sock.settimeout(timeout_s)
            return self._send_on(sock, request, on_connect)
        except OSError as error:
            if isinstance(error, TimeoutError) or not is_read:
                raise
            return None  # the agent has closed it

    def _send_on(self, sock: socket.socket, request: Request, on_connect: OnConnect) -> ResponseStream:
        """Return the response, which then owns the socket. Raises OSError."""
        try:
            if on_connect is not None:
                on_connect(sock)
            send_request(sock, request.method, self._target(request), self._headers(request), request.body)
            return ResponseStream(sock)
        except BaseException:
            sock.close()
            raise

    def _release(self, response: ResponseStream) -> None:
        if self.idle is not None and response.is_reusable:
            self.idle.keep(self.address, response.sock)
        else:
            response.sock.close()

    def _redirected(self, request: Request, response: ResponseStream) -> Self:
        """Return the client that repeats a redirected request. Raises NoAgent."""
        location = response.headers["Location"]
        moved = self.endpoint.redirected(request.path, location)
        if moved is None or isinstance(request.body, Iterator):
            shown = without_password(location.partition("?")[0][:200])
            text = f"{self.address} redirects to {shown!r} ({response.status}), where this request cannot be repeated"
            raise NoAgent(f"{text}: {_SET_ADDRESS}")
        return self.copy_with(address=moved.url, basic_auth=self.basic_auth)

    def _web_server_error(self, request: Request, status: int) -> Exception:
        """Explain an HTML page, which is another server's, or the error of a proxy in front of the agent."""
        outcome = f"responded with {status} {_status_phrase(status)}"
        if status < 400 or status == 404:
            return NoAgent(f"the web server at {self.address} is not a Lictor agent (it {outcome}): {_SET_ADDRESS}")
        if status in (502, 504) and request.method != "GET":  # the agent may have received the write
            return _ConnectionLost(f"a proxy {outcome}")
        return NoAgent(f"a proxy or web server at {self.address} {outcome}: see its log, or {_SET_ADDRESS}")

    def _target(self, request: Request) -> str:
        pairs = [*self.query.items()] if request.method == "GET" else []
        pairs += request.params.items() if isinstance(request.params, Mapping) else request.params
        pairs += [("dc", self.datacenter)] if self.datacenter else []
        query = urllib.parse.urlencode(pairs, errors="surrogateescape")
        return self.endpoint.prefix + request.path + (f"?{query}" if query else "")

    def _headers(self, request: Request) -> dict[str, str]:
        headers = {"Host": self.endpoint.authority, "Accept-Encoding": "identity", **self.headers, **self.credentials}
        if request.method != "GET":
            headers[REQUEST_ID_HEADER] = request.id
        if request.may_be_applied:
            headers[FORWARDED_HEADER] = "1"
        if request.body is not None:
            kind = "json" if isinstance(request.body, bytes) else "octet-stream"
            headers["Content-Type"] = f"application/{kind}"
        return headers

    def _exchange_error(self, error: OSError) -> Exception:
        # With TLS 1.3, the agent rejects a client's certificate after the handshake.
        if self.endpoint.scheme == "https" and (rejection := certificate_error(error, self.address, self.tls)):
            return rejection
        return _ConnectionLost(_describe(error) + self._advice_if_closed(error))

    def _connect_error(self, error: Exception) -> NoAgent:
        if self.endpoint.scheme == "https" and (failure := handshake_error(error, self.address, self.tls)):
            return NoAgent(f"{failure}{self._advice_if_closed(error)}")
        advice = self.unreachable_advice
        return AgentDown(
            f"cannot reach an agent at {self.address} ({_describe(error)}{self._advice_if_closed(error)}). {advice}"
        )

    def _advice_if_closed(self, error: Exception) -> str:
        is_closed = isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError)
        is_tls_eof = "EOF" in type(error).__name__  # without importing ssl
        return f"; {self.closed_advice}" if self.closed_advice and (is_closed or is_tls_eof) else ""


class _ConnectionLost(Exception):
    """The connection failed after it was established."""


def _new_request_id() -> str:
    return os.urandom(16).hex()


def _refuse_to_connect(_timeout_s: float) -> socket.socket:
    raise AssertionError("ROUTES sends no requests")


ROUTES: Subjects = ApiClient(connect=_refuse_to_connect)
"""Has the `Read.path` of each route, for code that sends it by other means or looks it up in a file."""


def _describe(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return TIMED_OUT
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    return str(error) or type(error).__name__


def error_for(status: int, body: bytes, reason: str | None) -> ApiError:
    """Convert an error response. ``reason`` is the value of its `REASON_HEADER`."""
    text = body.decode("utf-8", "replace").strip() or _status_phrase(status)
    reason = reasons.reason_code(reason, status, text)
    error = _error(status, reason, text)
    error.reason = reason
    return error


def _status_phrase(status: int) -> str:
    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return str(status)


def _error(status: int, reason: str, text: str) -> ApiError:
    if reason == reasons.RETRY_UNSAFE:
        return OutcomeUnknown(text)
    if reason in reasons.LEADERLESS:
        return NoLeader(f"{text}. To see what to do: lictor status")
    if reason == reasons.UNKNOWN_OUTCOME:
        # The rest of the text is advice for programs that manage request ids.
        summary, _, _ = text.partition(": read the state back")
        return OutcomeUnknown(
            f"{summary}, because the servers did not confirm it in time. Check whether it was applied, then run the "
            "command again. To check the leader and any datacenter links: lictor status"
        )
    if reason == reasons.UNREACHABLE:
        return NoLeader(text)
    if status == 504 or reason == reasons.TIMEOUT:
        return TimedOut(text)
    if status == 429 and CONNECTION_LIMIT_RESPONSE in text and CONNECTION_LIMIT_ADVICE not in text:
        return Busy(f"{text.rstrip('.')}. If this is a migration, {CONNECTION_LIMIT_ADVICE}")
    if status in (429, 503) or reason == reasons.STOPPED:
        return Busy(text)
    if reason == reasons.ACLS_DISABLED:
        text += (
            ". To enable ACLs, set acl_enabled = true in cluster.toml, then restart each agent (docs/tasks/acl.md)"
        )
    return Rejected(text, status)


def _store(blocks: Iterator[bytes], file: IO[bytes]) -> None:
    """Replace a file's content. Its errors are not the connection's, so they are raised as ApiError."""
    file.seek(0)
    file.truncate()
    for block in blocks:
        try:
            file.write(block)
        except OSError as error:
            raise ApiError(f"cannot store the response: {error.strerror}. Set TMPDIR to a larger disk") from None


def _is_lictor_version(status: int, body: bytes) -> bool:
    """Whether a response to `VERSION_PATH` is Lictor's. Older Consul releases do not have that endpoint."""
    return b'"lictor"' in body if status == 200 else status != 404


def _encode(body: Any) -> bytes:
    """Return a write's body as JSON. Raises UsageError."""
    text = json.dumps(body)
    if "\\udc" in text:  # a byte that is not UTF-8, or the second half of a character
        require_utf8(json.dumps(body, ensure_ascii=False))
    return text.encode()

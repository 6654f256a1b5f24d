"""The HTTP API client that every command uses.

It waits a bounded time while an election runs, and tags each write with ``X-Lictor-Request-Id``: the cluster applies
a write once however often it is sent under one id, so that a retry is safe.
"""

from __future__ import annotations

import http.client
import json
import os
import random
import ssl
import time
import urllib.parse
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, BinaryIO

from cli.connection import (
    AGENT,
    CONNECTION_FLAGS,
    DEFAULT_ADDRESS,
    AgentAddress,
    TlsSettings,
    basic_auth,
    setting,
    token_of,
    wants_https,
)
from cli.errors import AgentDown, CliError, NoAgent, NoLeader, OutcomeUnknown, Refused, UsageError
from cli.flags import Args, Flag, duration
from cli.output import note
from raftstate.model.input_warnings import WARNING_HEADER, warn
from raftstate.model.reason_codes import REASON_HEADER, reason_code

DEFAULT_WAIT_S = 10.0
TIMED_OUT = "timed out"
GRACE_S = 2.0
"""An agent waits for a leader itself; it gets this much longer than we wait, so that its own words reach the user."""
PROBE_TIMEOUT_S = 1.0
DOWN = "servers are down"
"""In the text with which a server says that there is no quorum."""
REQUEST_ID_HEADER = "X-Lictor-Request-Id"

Params = Mapping[str, str] | Sequence[tuple[str, str]]
"""A request's parameters; as pairs where a name may come several times."""
FILTERED_HEADER = "X-Consul-Results-Filtered-By-ACLs"
RESTRICTED_HEADER = "X-Lictor-Results-Restricted"
"""Sent instead to requests without a token: whether ACLs would hide ``all`` or ``some`` rows, if there are any."""

API_FLAGS = (
    *CONNECTION_FLAGS,
    Flag("datacenter", "datacenter to ask (default: the agent's)", "DC", group=AGENT),
    Flag("wait", "how long to wait while the cluster elects a leader (default 10s)", "TIME", duration, group=AGENT),
)
QUERY_FLAGS = (
    *API_FLAGS,
    Flag("stale", "let any server answer, leader or not", switch=True, group=AGENT),
    Flag("consistent", "have the leader confirm with a quorum that it leads", switch=True, group=AGENT),
)
READ_FLAGS = (Flag("json", "print the API's JSON", switch=True), *QUERY_FLAGS)


@dataclass(frozen=True)
class Answer:
    """A successful reply: its status (200, or 404 where a caller allows it), headers and body."""

    status: int
    headers: http.client.HTTPMessage
    """By name in any case: a proxy before the agent may have changed it."""
    body: bytes

    def json(self) -> Any:
        """Return the decoded body."""
        try:
            return json.loads(self.body)
        except ValueError:
            raise CliError(f"the agent's answer is not JSON: {self.body[:80]!r}. Is this a Lictor agent?") from None

    @property
    def text(self) -> str:
        """Return the body as text."""
        return self.body.decode("utf-8", "replace").strip()


@dataclass(frozen=True)
class Request:
    """What is sent; again under the same id."""

    method: str
    path: str
    params: Params = ()
    body: bytes | BinaryIO | None = None
    id: str = field(default_factory=lambda: os.urandom(16).hex())


@dataclass
class Api:
    """One agent's HTTP API."""

    address: str = DEFAULT_ADDRESS
    """``host:port``, ``http://host:port``, ``https://host:port`` or ``unix:///path``."""
    wait_s: float = DEFAULT_WAIT_S
    token: str = ""
    tls: TlsSettings = field(default_factory=TlsSettings)
    query: dict[str, str] = field(default_factory=dict)
    """Parameters that go with every read, such as ``stale``."""
    datacenter: str = ""
    basic_auth: str = ""
    """Value of the ``Authorization`` header that a proxy before the agent asks for."""
    prints_json: bool = False
    """Whether the user gets the API's JSON: then an empty list is an answer, whatever access control has hidden."""

    @classmethod
    def of(cls, args: Args) -> Api:
        """Make a client from the flags and the environment."""
        query = {mode: "" for mode in ("stale", "consistent") if args.on(mode)}
        if len(query) > 1:
            raise UsageError("-stale and -consistent contradict each other; give one")
        address = setting(args, "http-addr") or DEFAULT_ADDRESS
        if wants_https() and not address.startswith("unix:"):
            address = AgentAddress.parse(address, https=True).url
        return cls(
            address=address,
            wait_s=args.seconds("wait", DEFAULT_WAIT_S),
            token=token_of(args),
            tls=TlsSettings.of(args),
            query=query,
            datacenter=args.text("datacenter"),
            basic_auth=basic_auth(),
            prints_json=args.on("json"),
        )

    @cached_property
    def endpoint(self) -> AgentAddress:
        """The parsed address. Raises :class:`UsageError`."""
        return AgentAddress.parse(self.address)

    @property
    def credentials(self) -> dict[str, str]:
        """The headers that say who asks."""
        headers = {"X-Consul-Token": self.token, "Authorization": self.basic_auth}
        return {name: value for name, value in headers.items() if value}

    def rows(self, path: str, params: Params = (), *, allow_404: bool = False) -> Any:
        """Read rows and return them decoded; see :meth:`mention_hidden`. With ``allow_404`` that means none."""
        answer = self.get(path, params, allow_404=allow_404)
        rows = answer.json() if answer.status == 200 else []
        self.mention_hidden(answer, nothing_left=not rows)
        return rows

    def mention_hidden(self, answer: Answer, *, nothing_left: bool) -> None:
        """Say so if access control has hidden rows of an answer.

        Raises :class:`CliError` when nothing is left: an empty table would say that there is nothing.
        """
        restricted = answer.headers.get(RESTRICTED_HEADER, "")
        if answer.headers.get(FILTERED_HEADER, "").lower() != "true" and not restricted:
            return
        hidden = "the token in use may not read" if self.token else "no token was given, so access control hides"
        advice = "Give one that may: -token-file FILE, or LICTOR_HTTP_TOKEN"
        if restricted == "some":
            note(f"Note: no token was given, so access control may hide a part of this. {advice}")
            return
        if nothing_left and not self.prints_json:
            raise CliError(f"{hidden} everything that is asked for. {advice}")
        note(f"Note: {hidden} a part of this. {advice}")

    def get(
        self,
        path: str,
        params: Params = (),
        *,
        allow_404: bool = False,
        accepted: tuple[int, ...] = (),
        held_s: float = 0.0,
    ) -> Answer:
        """Read. With ``allow_404``, or its status among ``accepted``, another answer than 200 is no error.

        ``held_s`` is how long the agent is asked to hold the request (a blocking query): it gets that much longer.
        """
        statuses = (200, *accepted, *([404] if allow_404 else ()))
        return self._ask(Request("GET", path, params), statuses, held_s=held_s)

    def put(self, path: str, body: Any = None, params: Params = ()) -> Answer:
        """Write with PUT; ``body`` is sent as JSON unless it is bytes."""
        return self.write("PUT", path, body, params)

    def write(
        self,
        method: str,
        path: str,
        body: Any = None,
        params: Params = (),
        *,
        allow_404: bool = False,
        once: bool = False,
    ) -> Answer:
        """Write. Sent again until it is known to be applied or the time is up; the request id makes that safe.

        `once` is for what twice would undo: it is not sent again where it may have been applied.
        """
        payload = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        return self._ask(Request(method, path, params, payload), (200, 404) if allow_404 else (200,), once=once)

    def read_stream(self, path: str, params: Params = (), *, silence_s: float | None = 60.0) -> Iterator[bytes]:
        """Yield the body of a GET as it comes, such as a snapshot's; ``silence_s`` bounds the time without a byte."""
        try:
            with self._exchange(Request("GET", path, params), timeout_s=60.0) as (connection, response):
                if silence_s is None and connection.sock is not None:
                    connection.sock.settimeout(None)
                if response.status != 200:
                    raise _refusal(response.status, response.read())
                while chunk := response.read1(65536):
                    yield chunk
        except _Broken as error:
            raise CliError(f"the answer broke off: {error}; nothing usable was received") from None

    def put_file(self, path: str, file: BinaryIO) -> Answer:
        """PUT a file's content."""
        try:
            with self._exchange(Request("PUT", path, body=file), timeout_s=120.0) as (_, response):
                body = response.read()
        except _Broken as error:
            raise self._lost("PUT", str(error)) from None
        if response.status != 200:
            raise _refusal(response.status, body)
        return Answer(200, response.headers, body)

    def _ask(self, request: Request, accepted: tuple[int, ...], *, once: bool = False, held_s: float = 0.0) -> Answer:
        writes = request.method != "GET"
        deadline = time.monotonic() + self.wait_s
        pause_s, sent, told = 0.05, False, False
        while True:
            left_s = max(deadline - time.monotonic(), 0.5)
            problem: CliError
            try:
                with self._exchange(request, timeout_s=left_s + held_s + GRACE_S) as (_, response):
                    content = response.read()
            except NoAgent as error:
                if not sent:
                    raise
                problem = OutcomeUnknown(f"{error}; an earlier attempt of this write may have been applied")
            except _Broken as error:
                sent = sent or writes
                problem = self._lost(request.method, str(error))
            else:
                if response.status in accepted:
                    return Answer(response.status, response.headers, content)
                problem = _refusal(response.status, content, response.getheader(REASON_HEADER))
                if isinstance(problem, _TimedOut) and writes:
                    problem = OutcomeUnknown(f"{problem}; the write may or may not have been applied")
                if not isinstance(problem, NoLeader | OutcomeUnknown | _Busy):
                    raise problem
                if not told and DOWN in str(problem):
                    told = True
                    note(f"{problem}. Waiting for them, as long as -wait says")
                sent = sent or isinstance(problem, OutcomeUnknown)
            if time.monotonic() + pause_s >= deadline or (once and sent):
                if sent and not isinstance(problem, OutcomeUnknown):
                    problem = OutcomeUnknown(f"{problem} (an earlier attempt may have been applied)")
                raise problem
            time.sleep(pause_s * random.uniform(0.5, 1.0))
            pause_s = min(pause_s * 1.6, 0.5)

    def _lost(self, method: str, reason: str) -> CliError:
        if method == "GET" and self.lives():
            return NoLeader(
                f"the agent at {self.address} lives, but had no answer from the cluster in time ({reason}). See:"
                " lictor members -stale; lictor cluster status"
            )
        if method == "GET":
            return NoAgent(f"the agent at {self.address} broke the connection: {reason}")
        if reason == TIMED_OUT and self.lives():
            return OutcomeUnknown(
                f"the agent at {self.address} lives, but no majority of the servers has confirmed this write in time;"
                " it may or may not have been applied. Is there a leader? lictor status. Look, then run the command"
                " again"
            )
        return OutcomeUnknown(
            f"the agent at {self.address} went away before it answered ({reason}); the write may or may not have been"
            " applied. Look, then run the command again"
        )

    def lives(self) -> bool:
        """Tell whether the agent answers what it needs no cluster for."""
        try:
            with self._exchange(Request("GET", "/v1/agent/version"), timeout_s=PROBE_TIMEOUT_S):
                return True
        except (_Broken, CliError):
            return False

    @contextmanager
    def _exchange(
        self, request: Request, *, timeout_s: float
    ) -> Iterator[tuple[http.client.HTTPConnection, http.client.HTTPResponse]]:
        """Send one request, and close the connection once the answer is read.

        Raises :class:`NoAgent` if surely nothing was sent, else :class:`_Broken`.
        """
        connection = self.endpoint.connection(self.tls, timeout_s)
        try:
            connection.connect()
        except (OSError, UnicodeError) as error:
            connection.close()
            raise self._unreachable(error) from None
        reads = request.method == "GET"
        pairs = [*self.query.items()] if reads else []
        pairs += request.params.items() if isinstance(request.params, Mapping) else request.params
        pairs += [("dc", self.datacenter)] if self.datacenter else []
        query = urllib.parse.urlencode(pairs, errors="surrogateescape")
        target = self.endpoint.prefix + request.path + (f"?{query}" if query else "")
        headers = self.credentials if reads else {REQUEST_ID_HEADER: request.id, **self.credentials}
        if request.body is not None:
            kind = "json" if isinstance(request.body, bytes) else "octet-stream"
            headers["Content-Type"] = f"application/{kind}"
        try:
            connection.request(request.method, target, request.body, headers, encode_chunked=False)
            response = connection.getresponse()
            if response.headers.get_content_type() == "text/html":  # the API has no pages
                raise NoAgent(
                    f"what answers at {self.address} is another web server, no Lictor agent: name the agent with"
                    " -http-addr or LICTOR_HTTP_ADDR"
                )
            for warning in response.headers.get_all(WARNING_HEADER, ()):
                warn(warning)
            yield connection, response
        except (OSError, http.client.HTTPException) as error:
            raise _Broken(_describe(error)) from error
        finally:
            connection.close()

    def _unreachable(self, error: OSError | UnicodeError) -> NoAgent:
        if isinstance(error, ssl.SSLCertVerificationError):
            return NoAgent(
                f"the certificate of the agent at {self.address} is not accepted:"
                f" {error.verify_message.rstrip('.')}. Name its CA with -ca-file, its name with -tls-server-name"
            )
        if isinstance(error, ssl.SSLError):
            return NoAgent(
                f"no TLS with the agent at {self.address}: {error.reason or error}. Is this its HTTPS port?"
            )
        return AgentDown(
            f"no agent answers at {self.address} ({_describe(error)}). Start one: lictor cluster up, or lictor"
            " agent -config FILE -node NAME; or name another with -http-addr or LICTOR_HTTP_ADDR"
        )


class _Broken(Exception):
    """The connection broke after it stood."""


class _Busy(CliError):
    """The agent asks to try again later."""


class _TimedOut(NoLeader):
    """The agent had no answer from the servers within its own bound."""


def quote(part: str) -> str:
    """Encode one segment of a path; ids may hold any character."""
    return urllib.parse.quote(part, safe="", errors="surrogateescape")


def key_path(key: str) -> str:
    """Return the path of a key; slashes in it stay."""
    return f"/v1/kv/{'/'.join(quote(part) for part in key.lstrip('/').split('/'))}"


def _describe(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return TIMED_OUT
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    return str(error) or type(error).__name__


def _refusal(status: int, body: bytes, reason: str | None = None) -> CliError:
    """Translate an error reply. The texts of Consul's API are the contract: status 500 means many things."""
    text = body.decode("utf-8", "replace").strip() or http.client.responses.get(status, str(status))
    lowered = text.lower()
    if DOWN in lowered:
        return NoLeader(f"{text}. Start one of them; if their disks are lost: docs/tasks/operations.md, Lost quorum")
    if "no cluster leader" in lowered:
        return NoLeader(f"{text}: the servers have elected none in time. See: lictor members; lictor cluster status")
    if "outcome" in lowered and "unknown" in lowered:
        known, _, _ = text.partition(": read the state back")  # what follows is for programs, which keep request ids
        return OutcomeUnknown(
            f"{known}, as no majority of the servers has confirmed it. Look whether it was done, then run the command"
            " again. Is there a leader? lictor status"
        )
    if status == 503 and "no server" in lowered:
        return NoLeader(text)
    if status == 504 or "no answer within the deadline" in lowered:
        return _TimedOut(text)
    if status in (429, 503):
        return _Busy(text)
    if "acl support disabled" in lowered:
        text += ". To turn it on: acl_enabled = true in cluster.toml, then restart each agent (docs/tasks/acl.md)"
    return Refused(text, status, reason_code(reason, text))

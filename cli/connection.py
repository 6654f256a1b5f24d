"""How an agent's HTTP API is reached: its address, TLS and the credentials that it is shown.

Flags go before the environment. The variables are Consul's and mean what they mean for it; each is read as
``LICTOR_…`` first, then as ``CONSUL_…``.
"""

from __future__ import annotations

import base64
import http.client
import os
import re
import socket
import ssl
import urllib.parse
from dataclasses import dataclass

from cli.errors import CliError, UsageError
from cli.flags import Args, Flag, truth
from node.errors import PkiError
from node.host.text_files import NotText, read_text
from node.tls.pem_files import read_key_pair, trust_file
from proxy.net.tls_client import tls_client_context, untrusting_context
from raftstate.model.address import host_port
from raftstate.model.input_warnings import warn

DEFAULT_ADDRESS = "127.0.0.1:8500"
HTTP_PORT, HTTPS_PORT = 8500, 8501
"""Where agents listen, for an address that is no URL and names no port."""
AGENT = "agent"
"""The group of the flags below, which every command takes that asks an agent."""
_CREDENTIAL = re.compile(r"[\x21-\x7e]+")

CONNECTION_FLAGS = (
    Flag("http-addr", "agent to ask: HOST:PORT, http(s)://HOST:PORT or unix:///PATH (default 127.0.0.1:8500)",
         "ADDRESS", group=AGENT, variable="HTTP_ADDR"),
    Flag("token", "access token", "TOKEN", group=AGENT, variable="HTTP_TOKEN"),
    Flag("token-file", "file with the access token", "FILE", group=AGENT, variable="HTTP_TOKEN_FILE"),
    Flag("ca-file", "CA certificates to check the agent's certificate with (default: the system's)", "FILE",
         group=AGENT, variable="CACERT"),
    Flag("ca-path", "directory of such CA certificates", "DIR", group=AGENT, variable="CAPATH"),
    Flag("client-cert", "certificate to show to the agent", "FILE", group=AGENT, variable="CLIENT_CERT"),
    Flag("client-key", "private key of that certificate", "FILE", group=AGENT, variable="CLIENT_KEY"),
    Flag("tls-server-name", "name to expect in the agent's certificate (default: its host)", "NAME",
         group=AGENT, variable="TLS_SERVER_NAME"),
)  # fmt: skip

VARIABLES = {
    "HTTP_SSL": "`true` uses HTTPS for an address that does not say so",
    "HTTP_SSL_VERIFY": "`false` accepts any certificate of the agent",
    "HTTP_AUTH": "USER:PASSWORD for a proxy before the agent",
}
"""Environment variables without a flag."""
_VARIABLES = {flag.name: flag.variable for flag in CONNECTION_FLAGS}


def setting(args: Args, flag: str) -> str:
    """Return what was typed for one of the flags above, else what its variable says."""
    return args.text(flag) or _variable(_VARIABLES[flag])[1]


def _variable(suffix: str) -> tuple[str, str]:
    """Return (name, text) of ``LICTOR_…`` or, where that is unset or empty, of ``CONSUL_…``."""
    names = (f"LICTOR_{suffix}", f"CONSUL_{suffix}")
    return next(((name, os.environ[name]) for name in names if os.environ.get(name)), ("", ""))


def _switch(suffix: str, *, default: bool) -> bool:
    name, text = _variable(suffix)
    if not text:
        return default
    try:
        return truth(text)
    except ValueError:
        raise UsageError(f"{name} must be true or false, not {text!r}") from None


@dataclass(frozen=True)
class TlsSettings:
    """How an agent's certificate is checked, and which one it is shown."""

    ca_file: str = ""
    ca_path: str = ""
    cert_file: str = ""
    key_file: str = ""
    server_name: str = ""
    verify: bool = True

    @classmethod
    def of(cls, args: Args) -> TlsSettings:
        """Read them from the flags and the environment."""
        return cls(
            setting(args, "ca-file"),
            setting(args, "ca-path"),
            setting(args, "client-cert"),
            setting(args, "client-key"),
            _without_port(setting(args, "tls-server-name")),
            _switch("HTTP_SSL_VERIFY", default=True),
        )

    def _trust_directory(self, context: ssl.SSLContext) -> None:
        """Trust the certificates in all files of ``ca_path``. Raises PkiError if that leaves no CA."""
        try:
            files = sorted(entry.path for entry in os.scandir(self.ca_path) if entry.is_file())
            problems = [] if files else [f"{self.ca_path} has no files"]
        except OSError as error:
            files, problems = [], [f"{self.ca_path} cannot be read: {error.strerror}"]
        for file in files:
            try:
                trust_file(context, file)
            except PkiError as error:
                problems.append(str(error))
        if len(problems) >= len(files) and self.verify and not self.ca_file:
            raise PkiError(problems[0])
        for problem in problems:
            warn(f"-ca-path: {problem}")

    def context(self) -> ssl.SSLContext:
        """Return the context of a connection. Raises :class:`UsageError` for files that can't be used."""
        if bool(self.cert_file) != bool(self.key_file):
            missing = "-client-key" if self.cert_file else "-client-cert"
            raise UsageError(f"a client certificate needs its key and the other way round: {missing} is missing")
        try:
            context = untrusting_context() if self.ca_file or self.ca_path else tls_client_context()
            if self.ca_file:
                trust_file(context, self.ca_file)
            if self.ca_path:
                self._trust_directory(context)
            if self.cert_file:
                read_key_pair(self.cert_file, self.key_file).load_into(context)
        except PkiError as error:
            raise UsageError(str(error)) from None
        if not self.verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context


def _without_port(name: str) -> str:
    host, colon, port = name.rpartition(":")
    return (
        host.strip("[]") if colon and port.isdigit() and not (":" in host and "[" not in host) else name.strip("[]")
    )


@dataclass(frozen=True)
class AgentAddress:
    """A parsed address: of a TCP port, below whose path prefix the API may be, or of a unix socket."""

    scheme: str
    """``http``, ``https`` or ``unix``."""
    host: str = "localhost"
    port: int = 0
    path: str = ""
    """The socket's path, or what stands before ``/v1``."""

    @classmethod
    def parse(cls, text: str, *, https: bool = False) -> AgentAddress:
        """Parse ``HOST[:PORT]``, a URL or ``unix://PATH``. ``https`` turns http into it, never the other way round.

        A URL without a port means the scheme's own, 80 or 443; any other address means an agent's.
        Raises :class:`UsageError`.
        """
        scheme, is_url, rest = text.strip().rpartition("://")
        scheme = scheme.lower() if is_url else "http"
        if scheme == "unix":
            if not rest:
                raise _not_an_address(text, "the socket's path is missing")
            return cls("unix", path=rest)
        if scheme not in ("http", "https"):
            raise _not_an_address(text, f"{scheme!r} is no scheme of an agent")
        if scheme == "http" and https:
            scheme = "https"
        if rest.count(":") > 1 and "[" not in rest:
            rest = f"[{rest}]"  # an IPv6 address alone
        try:
            parts = urllib.parse.urlsplit(f"//{rest}")
            host, port = parts.hostname, parts.port
        except ValueError as error:
            raise _not_an_address(text, str(error)) from None
        if not host or parts.username or parts.password or parts.query or parts.fragment or port == 0:
            raise _not_an_address(text, "expected a host, a port and at most a path")
        usual = {"http": (HTTP_PORT, 80), "https": (HTTPS_PORT, 443)}[scheme][bool(is_url)]
        return cls(scheme, host, port or usual, parts.path.rstrip("/"))

    @property
    def prefix(self) -> str:
        """Return what stands before ``/v1`` in the path of each request."""
        return "" if self.scheme == "unix" else self.path

    @property
    def url(self) -> str:
        """Return the URL that paths of the API are appended to; of a unix socket, one for the ``Host`` header."""
        if self.scheme == "unix":
            return "http://localhost"
        return f"{self.scheme}://{host_port(self.host, self.port)}{self.path}"

    def connection(self, tls: TlsSettings, timeout_s: float) -> http.client.HTTPConnection:
        """Return a connection that is not open yet."""
        if self.scheme == "unix":
            return _UnixConnection(self.path, timeout_s)
        if self.scheme == "https":
            return _TlsConnection(self, tls, timeout_s)
        return http.client.HTTPConnection(self.host, self.port, timeout=timeout_s)


def _not_an_address(text: str, why: str) -> UsageError:
    return UsageError(
        f"not an agent's address: {text!r} ({why}). Expected HOST:PORT, http(s)://HOST:PORT or unix:///PATH"
    )


class _TlsConnection(http.client.HTTPSConnection):
    def __init__(self, address: AgentAddress, tls: TlsSettings, timeout_s: float) -> None:
        self._tls_context, self._server_name = tls.context(), tls.server_name or address.host
        super().__init__(address.host, address.port, timeout=timeout_s, context=self._tls_context)

    def connect(self) -> None:
        http.client.HTTPConnection.connect(self)
        self.sock = self._tls_context.wrap_socket(self.sock, server_hostname=self._server_name)


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def wants_https() -> bool:
    """Whether the environment asks for TLS (``CONSUL_HTTP_SSL``)."""
    return _switch("HTTP_SSL", default=False)


def token_of(args: Args) -> str:
    """Return the access token, or an empty text; what was typed goes before the environment, a token before a file.

    Raises :class:`CliError` for one that cannot be sent. No error repeats it.
    """
    if args.given("token") and args.given("token-file"):
        raise UsageError("-token and -token-file contradict each other; give one")
    if not args.given("token-file") and (token := setting(args, "token").strip()):
        return _checked(token, "the access token")
    path = setting(args, "token-file")
    if not path:
        return ""
    try:
        token = read_text(path).strip()
    except (OSError, NotText) as error:
        raise CliError(f"the token file {path} cannot be read: {error}") from None
    return _checked(token, f"what the token file {path} holds") if token else ""


def _checked(token: str, what: str) -> str:
    if not _CREDENTIAL.fullmatch(token):
        raise UsageError(f"{what} is not a token: it has a space, a line break or a character that no token has")
    return token


def basic_auth() -> str:
    """Return the value of an ``Authorization`` header for ``CONSUL_HTTP_AUTH`` (USER:PASSWORD), or an empty text."""
    _, pair = _variable("HTTP_AUTH")
    if not pair:
        return ""
    user, _, password = pair.partition(":")
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()

"""Settings for connecting to an agent's HTTP API: address, TLS and credentials.

Flags take precedence over the environment. The variables mean the same as in Consul; each is read as ``LICTOR_…``
first, then as ``CONSUL_…``.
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
from cli.flags import Args, Flag, go_bool
from cli.host_defaults import default_token_file
from node.errors import PkiError
from node.host.text_files import NotText, read_text
from node.tls.pem_files import read_key_pair, trust_file
from proxy.net.tls_client import context_without_cas, tls_client_context
from raftstate.model.address import host_port
from raftstate.model.input_warnings import warn

DEFAULT_ADDRESS = "127.0.0.1:8500"
HTTP_PORT, HTTPS_PORT = 8500, 8501
"""Default ports for an address that is not a URL and has no port."""
AGENT = "agent"
"""The help group of the flags below, which every command that contacts an agent accepts."""
_CREDENTIAL = re.compile(r"[\x21-\x7e]+")

CONNECTION_FLAGS = (
    Flag("http-addr", "agent address: HOST:PORT, http(s)://HOST:PORT or unix:///PATH (default 127.0.0.1:8500)",
         "ADDRESS", group=AGENT, variable="HTTP_ADDR"),
    Flag("token", "ACL token", "TOKEN", group=AGENT, variable="HTTP_TOKEN"),
    Flag("token-file", "file that contains the ACL token", "FILE", group=AGENT, variable="HTTP_TOKEN_FILE"),
    Flag("ca-file", "CA certificates for verifying the agent's certificate (default: the system CAs)", "FILE",
         group=AGENT, variable="CACERT"),
    Flag("ca-path", "directory of CA certificates", "DIR", group=AGENT, variable="CAPATH"),
    Flag("client-cert", "client certificate for mTLS to the agent", "FILE", group=AGENT, variable="CLIENT_CERT"),
    Flag("client-key", "private key of the client certificate", "FILE", group=AGENT, variable="CLIENT_KEY"),
    Flag("tls-server-name", "name to expect in the agent's certificate (default: its host)", "NAME",
         group=AGENT, variable="TLS_SERVER_NAME"),
)  # fmt: skip

VARIABLES = {
    "HTTP_SSL": "`true` uses HTTPS even if the address does not specify it",
    "HTTP_SSL_VERIFY": "`false` skips verification of the agent's certificate",
    "HTTP_AUTH": "USER:PASSWORD for a proxy in front of the agent",
}
"""Environment variables without a flag."""
_VARIABLES = {flag.name: flag.variable for flag in CONNECTION_FLAGS}


def setting(args: Args, flag: str) -> str:
    """Return the value of a connection flag, or else of its environment variable."""
    return args.text(flag) or _variable(_VARIABLES[flag])[1]


def _variable(suffix: str) -> tuple[str, str]:
    """Return the name and value of ``LICTOR_…``, or of ``CONSUL_…`` if the former is unset or empty."""
    names = (f"LICTOR_{suffix}", f"CONSUL_{suffix}")
    return next(((name, os.environ[name]) for name in names if os.environ.get(name)), ("", ""))


def _bool_variable(suffix: str, *, default: bool) -> bool:
    name, text = _variable(suffix)
    if not text:
        return default
    try:
        return go_bool(text)
    except ValueError:
        raise UsageError(f"{name} must be true or false, not {text!r}") from None


@dataclass(frozen=True)
class TlsSettings:
    """How to verify the agent's certificate, and which client certificate to present."""

    ca_file: str = ""
    ca_path: str = ""
    cert_file: str = ""
    key_file: str = ""
    server_name: str = ""
    verify: bool = True
    flag_prefix: str = "-"
    """How the flags for these settings begin, for error messages."""

    @classmethod
    def of(cls, args: Args) -> TlsSettings:
        """Read the settings from the flags and the environment."""
        return cls(
            setting(args, "ca-file"),
            setting(args, "ca-path"),
            setting(args, "client-cert"),
            setting(args, "client-key"),
            _without_port(setting(args, "tls-server-name")),
            _bool_variable("HTTP_SSL_VERIFY", default=True),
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
        """Return the TLS context for a connection. Raises :class:`UsageError` if a file cannot be used."""
        if bool(self.cert_file) != bool(self.key_file):
            cert, key = f"{self.flag_prefix}client-cert", f"{self.flag_prefix}client-key"
            raise UsageError(f"{cert} and {key} must be used together: {key if self.cert_file else cert} is missing")
        try:
            context = context_without_cas() if self.ca_file or self.ca_path else tls_client_context()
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
    """A parsed agent address: a TCP endpoint with an optional path prefix, or a Unix socket."""

    scheme: str
    """``http``, ``https`` or ``unix``."""
    host: str = "localhost"
    port: int = 0
    path: str = ""
    """The socket path, or the URL prefix before ``/v1``."""

    @classmethod
    def parse(cls, text: str, *, https: bool = False) -> AgentAddress:
        """Parse ``HOST[:PORT]``, a URL or ``unix://PATH``. ``https`` upgrades http, but never downgrades https.

        The default port is 80 or 443 for a URL, and the agent's default otherwise. Raises :class:`UsageError`.
        """
        scheme, is_url, rest = text.strip().rpartition("://")
        scheme = scheme.lower() if is_url else "http"
        if scheme == "unix":
            if not rest:
                raise _invalid_address(text, "the socket's path is missing")
            return cls("unix", path=rest)
        if scheme not in ("http", "https"):
            raise _invalid_address(text, f"unsupported scheme {scheme!r}")
        if scheme == "http" and https:
            scheme = "https"
        if rest.count(":") > 1 and "[" not in rest:
            rest = f"[{rest}]"  # a bare IPv6 address
        try:
            parts = urllib.parse.urlsplit(f"//{rest}")
            host, port = parts.hostname, parts.port
        except ValueError as error:
            raise _invalid_address(text, str(error)) from None
        if not host or parts.username or parts.password or parts.query or parts.fragment or port == 0:
            raise _invalid_address(text, "only a host, a port and a path are allowed")
        default_port = {"http": (HTTP_PORT, 80), "https": (HTTPS_PORT, 443)}[scheme][bool(is_url)]
        return cls(scheme, host, port or default_port, parts.path.rstrip("/"))

    @property
    def prefix(self) -> str:
        """The URL prefix before ``/v1``."""
        return "" if self.scheme == "unix" else self.path

    @property
    def url(self) -> str:
        """The base URL of the API. For a Unix socket it only supplies the ``Host`` header."""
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


def _invalid_address(text: str, reason: str) -> UsageError:
    return UsageError(
        f"invalid agent address {text!r} ({reason}). Expected HOST:PORT, http(s)://HOST:PORT or unix:///PATH"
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
    return _bool_variable("HTTP_SSL", default=False)


def resolve_token(args: Args) -> str:
    """Return the ACL token, or "". Flags take precedence over the environment, and a token over a token file.

    Raises :class:`CliError` for a malformed token. Errors never include the token.
    """
    if args.given("token") and args.given("token-file"):
        raise UsageError("-token and -token-file are mutually exclusive; use only one")
    if not args.given("token-file") and (token := setting(args, "token").strip()):
        return _validate_token(token, "the ACL token")
    path = _token_file(args)
    if not path:
        return ""
    try:
        token = read_text(path).strip()
    except (OSError, NotText) as error:
        raise CliError(f"the token file {path} cannot be read: {error}") from None
    return _validate_token(token, f"the token in {path}") if token else ""


GATEWAY_NAME = "gateway name"
"""The key in `Args` under which ``lictor gateway`` passes the name whose token it prefers."""


def _token_file(args: Args) -> str:
    if args.given("token"):  # an empty token is a request to be anonymous
        return setting(args, "token-file")
    return setting(args, "token-file") or default_token_file(
        setting(args, "http-addr"), instance=args.text("sidecar-for"), gateway=args.text(GATEWAY_NAME)
    )


def token_source(args: Args) -> str:
    """Return where :func:`resolve_token` finds the token, for error messages; empty if there is none."""
    if not args.given("token-file") and setting(args, "token").strip():
        return "-token" if args.text("token") else _variable(_VARIABLES["token"])[0]
    path = _token_file(args)
    return f"the file {path}" if path else ""


def _validate_token(token: str, what: str) -> str:
    if not _CREDENTIAL.fullmatch(token):
        raise UsageError(
            f"{what} is not valid: it contains a space, a line break or another character that is not allowed"
        )
    return token


def basic_auth() -> str:
    """Return the value of an ``Authorization`` header for ``CONSUL_HTTP_AUTH`` (USER:PASSWORD); empty if unset."""
    _, pair = _variable("HTTP_AUTH")
    if not pair:
        return ""
    user, _, password = pair.partition(":")
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()

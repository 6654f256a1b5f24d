"""Settings for connecting to an agent's HTTP API: address, TLS and credentials.

Flags take precedence over the environment. The variables mean the same as in Consul; each is read as ``LICTOR_…``
first, then as ``CONSUL_…``.
"""

import base64
import os
import re

from cli.api.host_defaults import data_dir, default_token_file
from cli.errors import CliError, UsageError, UserFacingError
from cli.terminal.flags import Args, Flag, go_bool
from node.api.client.tls_settings import TlsSettings
from node.host.text_files import NotText, read_text
from raftstate.model.reason_codes import PERMISSION_DENIED
from raftstate.model.values.address import split_host_port
lazy from node.host.host_tokens import DNS, MANAGEMENT, token_path

AGENT = "agent"
"""The help group of the flags below, which every command that contacts an agent accepts."""
APP_AGENT_VARIABLE = "LICTOR_APP_AGENT"
"""Repeats ``CONSUL_HTTP_ADDR`` if a local cluster has set that for an app, and the user has not."""
_CREDENTIAL = re.compile(r"[\x21-\x7e]+")

CONNECTION_FLAGS = (
    Flag("http-addr", "agent address: HOST:PORT, http(s)://HOST:PORT, unix:///PATH or a local cluster's node "
         "(default 127.0.0.1:8500)", "ADDRESS", group=AGENT, variable="HTTP_ADDR"),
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


def is_app_default(args: Args) -> bool:
    """Whether the agent's address is the one that a local cluster has given to its app."""
    default = ("CONSUL_HTTP_ADDR", os.environ.get(APP_AGENT_VARIABLE))
    return not args.text("http-addr") and _variable("HTTP_ADDR") == default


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


def wants_https() -> bool:
    """Whether the environment asks for TLS (``CONSUL_HTTP_SSL``)."""
    return _bool_variable("HTTP_SSL", default=False)


def resolve_token(args: Args) -> str:
    """Return the ACL token, or "". Flags take precedence over the environment, and a token over a token file.

    Raises UserFacingError for a malformed token. Errors never include the token.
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


def token_file_of(args: Args) -> str:
    """Return the file from which `resolve_token` gets a token; empty if there is none."""
    is_literal = not args.given("token-file") and setting(args, "token").strip()
    return _token_file(args) if not is_literal and resolve_token(args) else ""


def given_token(args: Args) -> str:
    """Like `resolve_token`, but never one of this host's own tokens, which are only for its agent."""
    return resolve_token(args) if setting(args, "token") or setting(args, "token-file") else ""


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


def with_token_advice(error: UserFacingError, args: Args) -> str:
    """Return an error's text. If it denies the DNS token, which was only a fallback, explain that."""
    is_proxy = args.text("sidecar-for") or args.text(GATEWAY_NAME)
    if error.reason != PERMISSION_DENIED or is_proxy or setting(args, "token") or setting(args, "token-file"):
        return str(error)
    if _token_file(args) != str(token_path(data_dir(), DNS)):
        return str(error)
    return (
        f"{str(error).rstrip('.')}. No token was given and none was found in {token_path(data_dir(), MANAGEMENT)}, "
        "so this host's DNS token was used. Pass a token with -token-file FILE or LICTOR_HTTP_TOKEN. On a server, "
        "put a management token back into that file; see docs/tasks/acl.md#recover-access"
    )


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


def tls_settings(args: Args) -> TlsSettings:
    """Read the settings from the flags and the environment."""
    return TlsSettings(
        setting(args, "ca-file"),
        setting(args, "ca-path"),
        setting(args, "client-cert"),
        setting(args, "client-key"),
        split_host_port(setting(args, "tls-server-name"), 0)[0],
        _bool_variable("HTTP_SSL_VERIFY", default=True),
    )

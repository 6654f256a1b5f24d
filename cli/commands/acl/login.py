"""``lictor login`` and ``lictor logout``: exchange an external credential for an ACL token, and delete that token."""

import secrets
import socket
import time
import webbrowser
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, override
from urllib.parse import parse_qs, urlsplit

from cli.api.client import API_FLAGS, Api
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import read_text
from cli.terminal.output import echo, note, one_line
from cli.terminal.output_files import write_secret
from raftstate.model.values.address import host_port, parse_address
lazy from node.api.client.results import TokenRow

DEFAULT_CALLBACK_ADDRESS = "localhost:8550"
CALLBACK_PATH = "/oidc/callback"
BROWSER_TIMEOUT_S = 600.0
"""The timeout of a browser login, which matches the servers' limit."""

commands = Commands()


@commands.add(
    "login",
    Flag("method", "the auth method's name", "NAME", required=True),
    Flag("type", "auth method type: jwt, kubernetes, or oidc to log in with a browser", "TYPE"),
    Flag("bearer-token-file", "file with the bearer token (JWT), or - for stdin", "FILE"),
    Flag("token-sink-file", "the file to write the token's secret to", "FILE", required=True),
    Flag("meta", "metadata to add to the token's description", "KEY=VALUE", many=True),
    Flag(
        "oidc-callback-listen-addr",
        f"listen address for the OIDC callback (default {DEFAULT_CALLBACK_ADDRESS}); "
        f"http://HOST:PORT{CALLBACK_PATH} must be allowed by the method and the provider",
        "HOST:PORT",
    ),
    *API_FLAGS,
    example="-method ci -bearer-token-file ci.jwt -token-sink-file token",
)
def login(args: Args) -> None:
    """Log in with an auth method, and write the ACL token to a file."""
    kind = args.text("type")
    if kind not in ("", "jwt", "kubernetes", "oidc"):
        raise UsageError(f"lictor login: -type must be jwt, kubernetes or oidc, not {kind!r}")
    api = Api.of(args).copy_with(token="")
    token = _login_with_oidc(args, api) if kind == "oidc" else _login_with_jwt(args, api)
    sink = Path(args.text("token-sink-file"))
    write_secret(sink, token["SecretID"].encode())
    note(f"Logged in until {token.get('ExpirationTime') or 'you log out'}. Use the token: -token-file {sink}")


def _login_with_jwt(args: Args, api: Api) -> TokenRow:
    if not args.given("bearer-token-file"):
        raise UsageError("lictor login: missing -bearer-token-file, or -type oidc to log in with a browser")
    bearer = read_text(args.text("bearer-token-file")).strip()
    if not bearer:
        raise UsageError(f"no bearer token found in {args.text('bearer-token-file')}")
    return api.acl.login(args.text("method"), bearer, args.pairs("meta"))


class _CallbackServer(HTTPServer):
    """Waits for the provider to redirect the browser back."""

    def __init__(self, host: str, port: int) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _CallbackHandler)
        self.state = ""
        self.code = ""
        self.failure = ""


class _CallbackHandler(BaseHTTPRequestHandler):
    timeout = 10.0
    server: _CallbackServer

    def do_GET(self) -> None:
        """Accept the authorization code if it belongs to this login."""
        url = urlsplit(self.path)
        params = {name: values[0] for name, values in parse_qs(url.query).items()}
        if url.path != CALLBACK_PATH or not secrets.compare_digest(
            params.get("state", "").encode(), self.server.state.encode()
        ):
            self._respond(404, "This request does not belong to the lictor login in progress.")
        elif params.get("code"):
            self.server.code = params["code"]
            self._respond(200, "Logged in. You can close this page and go back to the terminal.")
        else:
            reason = params.get("error_description") or params.get("error") or "no authorization code was returned"
            self.server.failure = one_line(reason)[:300]
            self._respond(403, "The login failed. See the terminal for details.")

    def _respond(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    @override
    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because the URL contains the authorization code."""


def _login_with_oidc(args: Args, api: Api) -> TokenRow:
    listen = args.text("oidc-callback-listen-addr", DEFAULT_CALLBACK_ADDRESS)
    try:
        host, port = parse_address(listen)
    except ValueError:
        host = ""
    if not host:
        raise UsageError(
            f"lictor login: -oidc-callback-listen-addr must be HOST:PORT, such as {DEFAULT_CALLBACK_ADDRESS}"
        )
    try:
        server = _CallbackServer(host, port)
    except OSError as error:
        raise CliError(f"cannot listen on {listen}: {error.strerror}; see -oidc-callback-listen-addr") from None
    with server:
        nonce = secrets.token_urlsafe(24)
        method = args.text("method")
        auth_request = {
            "AuthMethod": method,
            "RedirectURI": f"http://{host_port(host, server.server_port)}{CALLBACK_PATH}",
            "ClientNonce": nonce,
            "Meta": args.pairs("meta"),
        }
        address = api.acl.start_oidc_login(auth_request)["AuthURL"]
        server.state = parse_qs(urlsplit(address).query)["state"][0]
        note("Complete the login with your provider. If no browser opens, go to:")
        echo(address)
        webbrowser.open(address)
        deadline = time.monotonic() + BROWSER_TIMEOUT_S
        while not server.code and not server.failure:
            server.timeout = deadline - time.monotonic()
            if server.timeout <= 0:
                raise CliError("the login timed out; try again")
            server.handle_request()
    if server.failure:
        raise CliError(f"the provider rejected the login: {server.failure}")
    callback_request = {"AuthMethod": method, "State": server.state, "Code": server.code, "ClientNonce": nonce}
    return api.acl.finish_oidc_login(callback_request)


@commands.add("logout", *API_FLAGS, example="-token-file token")
def logout(args: Args) -> None:
    """Delete a token created by lictor login."""
    Api.of(args).acl.logout()
    echo("Logged out: the token is deleted")

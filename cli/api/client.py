"""The API client of a command, and the flags that configure it."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, Unpack, override

from cli.api.connection import (
    AGENT,
    CONNECTION_FLAGS,
    basic_auth,
    is_app_default,
    resolve_token,
    setting,
    tls_settings,
    wants_https,
)
from cli.api.host_defaults import is_host_agent, trusted_address
from cli.api.local_nodes import advice_if_dead, resolve_address, with_fallback
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Flag, duration
from cli.terminal.output import note
from node.api.client.address import DEFAULT_ADDRESS, AgentAddress
from node.api.client.client import DEFAULT_WAIT_S, UNREACHABLE_ADVICE, ApiClient, ClientOptions
from node.api.client.idle_connections import IdleConnections
from node.api.client.response import RESTRICTED_HEADER, Response
from node.api.client.tls_settings import TlsSettings

API_FLAGS = (
    *CONNECTION_FLAGS,
    Flag("datacenter", "datacenter to query (default: the agent's)", "DC", group=AGENT),
    Flag("wait", "how long to wait while the cluster elects a leader (default 10s)", "TIME", duration, group=AGENT),
)
QUERY_FLAGS = (
    *API_FLAGS,
    Flag("stale", "allow any server to respond, not only the leader", switch=True, group=AGENT),
    Flag(
        "consistent",
        "have the leader confirm its leadership with a quorum before it responds",
        switch=True,
        group=AGENT,
    ),
)
READ_FLAGS = (Flag("json", "print the API response as JSON", switch=True), *QUERY_FLAGS)


class Api(ApiClient):
    """A client that is configured by flags, and tells the user when ACLs hide results."""

    def __init__(
        self,
        address: str = DEFAULT_ADDRESS,
        wait_s: float = DEFAULT_WAIT_S,
        token: str = "",
        tls: TlsSettings | None = None,
        *,
        prints_json: bool = False,
        **options: Unpack[ClientOptions],
    ) -> None:
        super().__init__(address, wait_s, token, tls, **options)
        self.prints_json = prints_json
        """Whether the command prints JSON. If so, an empty list is valid output even if ACLs filtered the results."""
        self.has_hidden_results = False
        """Whether `report_filtered` has told the user that ACLs hide results."""

    @override
    def _settings(self) -> dict[str, Any]:
        return super()._settings() | {"prints_json": self.prints_json}

    @classmethod
    def of(cls, args: Args) -> Api:
        """Create a client from the flags and the environment."""
        query = {mode: "" for mode in ("stale", "consistent") if args.boolean(mode)}
        if len(query) > 1:
            raise UsageError("-stale and -consistent are mutually exclusive; use only one")
        given = setting(args, "http-addr")
        if is_app_default(args):
            given = with_fallback(given)
        address = resolve_address(given)
        advice = advice_if_dead(given, address) or UNREACHABLE_ADVICE
        if is_host_agent(given):
            address = trusted_address()
            advice = "Start it with systemctl start lictor-agent, or repeat this host's lictor setup command"
        if wants_https() and not address.startswith("unix:"):
            address = AgentAddress.parse(address, https=True).url
        return cls(
            address=address,
            unreachable_advice=advice,
            wait_s=args.seconds("wait", DEFAULT_WAIT_S),
            token=resolve_token(args),
            tls=tls_settings(args),
            query=query,
            datacenter=args.text("datacenter"),
            basic_auth=basic_auth(),
            prints_json=args.boolean("json"),
        )

    @contextmanager
    def one_connection(self) -> Iterator[Api]:
        """Yield a copy that sends its requests over one connection, for as long as the agent keeps that open."""
        with closing(IdleConnections(for_writes=True)) as idle:
            yield self.copy_with(idle=idle)

    @override
    def report_filtered(self, response: Response[Any], *, is_empty: bool) -> None:
        """Print a note if ACLs filtered the response, unless this client has printed one.

        Raises UserFacingError if nothing is left, because an empty table would suggest that nothing exists.
        """
        restriction = response.headers.get(RESTRICTED_HEADER, "")
        if not response.is_filtered:
            return
        reason = "the token is not allowed to read" if self.token else "no token was given, so ACLs hide"
        advice = "Pass a token with read access: -token-file FILE, or LICTOR_HTTP_TOKEN"
        if restriction == "some":
            reason = "no token was given, so ACLs may hide"
        elif is_empty and not self.prints_json:
            raise CliError(f"{reason} the requested data. {advice}")
        if not self.has_hidden_results:
            note(f"Note: {reason} some of the results. {advice}")
        self.has_hidden_results = True

"""Requests that a sidecar or gateway makes before it serves. At boot, it may start before the agent and servers."""

import math
import time
from typing import Any, Unpack, override

import msgspec

from node.api.client.address import DEFAULT_ADDRESS
from node.api.client.client import DEFAULT_WAIT_S, ApiClient, ClientOptions, Request
from node.api.client.errors import NoAgent, NoLeader, OutcomeUnknown, Rejected
from node.api.client.response import Response
from node.api.client.tls_settings import TlsSettings
from proxy.logs.console import note, print_status
from raftstate.backoff import Backoff
from raftstate.model.proxy.local_sidecars import PortClaim
from raftstate.model.reason_codes import TOKEN_UNVERIFIED
from raftstate.model.wire import Wire
from raftstate.user_errors import UserFacingError

BACKOFF_MIN_S = 0.1
BACKOFF_MAX_S = 2.0
ATTEMPT_TIMEOUT_S = 10.0
SHORT_TIMEOUT_S = 1.0
"""The timeout of a request to the servers, if the agent's cache can be used instead."""
_HINT = "(-wait TIME sets a timeout)"
WAITING_FOR_TOKEN = f"No server is reachable to verify the ACL token. Waiting for one {_HINT}"


def is_temporary(error: UserFacingError) -> bool:
    """Whether an error clears once the agent or the servers have started."""
    if isinstance(error, Rejected):
        return error.reason == TOKEN_UNVERIFIED
    return isinstance(error, NoAgent | NoLeader | OutcomeUnknown)


class RetryingApi(ApiClient):
    """Repeats a request for ``retry_for_s`` while the agent or the servers are down. For idempotent requests only."""

    def __init__(
        self,
        address: str = DEFAULT_ADDRESS,
        wait_s: float = DEFAULT_WAIT_S,
        token: str = "",
        tls: TlsSettings | None = None,
        *,
        retry_for_s: float = math.inf,
        **options: Unpack[ClientOptions],
    ) -> None:
        super().__init__(address, wait_s, token, tls, **options)
        self.retry_for_s = retry_for_s

    @override
    def _settings(self) -> dict[str, Any]:
        return super()._settings() | {"retry_for_s": self.retry_for_s}

    @classmethod
    def around(cls, api: ApiClient, retry_for_s: float) -> RetryingApi:
        """Return a retrying client with the settings of ``api``."""
        return cls.like(api, wait_s=min(retry_for_s, ATTEMPT_TIMEOUT_S)).retrying_for(retry_for_s)

    def retrying_for(self, retry_for_s: float) -> RetryingApi:
        """Return a copy that gives up after this long."""
        client = self.copy_with()
        client.retry_for_s = retry_for_s
        return client

    @override
    def _request_with_retries(
        self, request: Request, accepted: tuple[int, ...], *, once: bool = False, blocking_wait_s: float = 0.0
    ) -> Response[Any]:
        deadline = time.monotonic() + self.retry_for_s
        logged_errors = set[type]()
        backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S, factor=1.6, jitter=0.0)
        while True:
            backoff_s = backoff.next_s()
            try:
                return super()._request_with_retries(request, accepted, once=once, blocking_wait_s=blocking_wait_s)
            except UserFacingError as error:
                if not is_temporary(error) or time.monotonic() + backoff_s > deadline:
                    raise
                if type(error) not in logged_errors:
                    logged_errors.add(type(error))
                    print_status(
                        WAITING_FOR_TOKEN if isinstance(error, Rejected) else f"{error}. Waiting for it {_HINT}"
                    )
            time.sleep(backoff_s)


class Startup(Wire, frozen=True):
    """What the agent knows about a sidecar before it registers."""

    reserved_ports: frozenset[int] = frozenset()
    """Ports registered for other services and sidecars on the host, which may not have started yet."""
    held_ports: frozenset[int] = frozenset()
    """The upstream ports of other instances' stopped sidecars, which their apps may still call."""
    upstream_ports: dict[str, int] = {}
    """By upstream name: the local ports that the sidecar had when it was last deregistered."""
    declared: bool = False
    """Whether the sidecar was registered in advance (as by ``Connect.SidecarService``), not by its own process."""
    claimed_ports: tuple[PortClaim, ...] = ()
    """The local ports that other instances' sidecars own, whether or not they are running."""
    sibling_ports: tuple[PortClaim, ...] = ()
    """The local ports of the running sidecars of the service's other instances."""
    is_local: bool = False
    """Whether this process is in the agent's network namespace."""
    gateway_kind: str = ""
    """The gateway's kind in its last run."""
    proxy_defaults: dict[str, Any] | None = None
    """The last known ``Config`` of ``proxy-defaults``."""
    supports_namespaces: bool = False
    """Whether the agent supports ``-transparent``, ``-container`` and ``-netns``."""
    default_entries: list[dict[str, Any]] | None = None
    """The last known ``service-defaults`` and ``proxy-defaults`` entries, if they exist."""
    process_records: str = ""
    """The directory in which the agent looks for the records of its host's processes."""


def fetch_startup(api: ApiClient, service: str, instance: str) -> Startup:
    """Fetch the startup data from the agent. Raises UserFacingError."""
    return msgspec.convert(api.agent.sidecar_startup(service, instance).find() or {}, Startup)


def with_short_timeout(api: ApiClient) -> ApiClient:
    """Return a client with a short timeout and no retries."""
    client = api.copy_with(wait_s=min(api.wait_s, SHORT_TIMEOUT_S))
    return client.retrying_for(0.0) if isinstance(client, RetryingApi) else client


def note_cached(what: str) -> None:
    """Report that cached data is used."""
    note(f"No server is reachable: using {what} from the agent's cache")

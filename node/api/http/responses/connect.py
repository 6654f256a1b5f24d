"""Response types for the trust bundle, the CA and intentions."""

from typing import Any, NotRequired, TypedDict

import msgspec
from msgspec import UNSET, UnsetType

from node.api.http.responses.common import ResponseBody
from raftstate.model.proxy.local_sidecars import PortClaim
from raftstate.model.rows.certificates import CARoot
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch
from raftstate.model.rows.jwt import JwtRequirement


class Authorization(TypedDict):
    """``/v1/agent/connect/authorize``."""

    Authorized: bool
    Reason: str


class SidecarStartup(ResponseBody, frozen=True, kw_only=True):
    """``/v1/agent/connect/startup``."""

    reserved_ports: list[int]
    """Ports registered by the node's other services and sidecars, whether or not they are running."""
    held_ports: list[int]
    """The upstream ports of other instances' stopped sidecars, which their apps may still call."""
    upstream_ports: dict[str, int]
    """By upstream name: the local ports that the instance's sidecar had when it was last deregistered."""
    declared: bool
    """Whether the sidecar was registered by something other than its own process."""
    claimed_ports: list[PortClaim]
    """The local ports that other instances' sidecars own, whether or not they are running."""
    sibling_ports: list[PortClaim]
    """The local ports of the running sidecars of the service's other instances."""
    is_local: bool
    """Whether the request came from the agent's network namespace, to which ``ClaimedPorts`` applies."""
    gateway_kind: str
    """The kind that a gateway last ran as; empty if that is not known."""
    proxy_defaults: dict[str, Any] | None
    """The last known ``Config`` of ``proxy-defaults``; null if it is not cached."""
    supports_namespaces: bool
    """Whether the agent supports ``-transparent``, ``-container`` and ``-netns``."""
    default_entries: list[dict[str, Any]] | None
    """The last known ``service-defaults`` and ``proxy-defaults`` entries, if they exist; null if not cached."""
    process_records: str
    """The directory in which proxies on this host record their starts and errors; empty if there is none."""


class RootRow(CARoot, frozen=True, kw_only=True):
    """A root certificate in the trust bundle."""

    external_trust_domain: str
    intermediate_certs: tuple[str, ...] | None  # type: ignore[assignment]
    private_key_type: str = "ec"
    private_key_bits: int = 256


class Roots(ResponseBody, frozen=True, kw_only=True):
    """The trust bundle."""

    active_root_id: str
    trust_domain: str
    roots: list[RootRow]


class CAConfigRow(ResponseBody, frozen=True, kw_only=True):
    """``/v1/connect/ca/configuration``."""

    provider: str
    config: dict[str, Any]
    state: dict[str, str] | None
    force_without_cross_signing: bool
    create_index: int
    modify_index: int


class HeaderMatchRow(HeaderMatch, frozen=True, omit_defaults=True):
    """One condition on a request header."""


class HttpMatchRow(HTTPMatch, frozen=True, omit_defaults=True):
    """The requests that a permission matches."""

    header: tuple[HeaderMatchRow, ...] = ()


class PermissionRow(ResponseBody, frozen=True, kw_only=True):
    """One rule for HTTP requests."""

    action: str
    http: HttpMatchRow
    jwt: JwtRequirement | UnsetType = msgspec.field(default=UNSET, name="JWT")


class IntentionRow(ResponseBody, frozen=True, kw_only=True):
    """An intention, with either an action or permissions.

    ``SourceService``, ``DestinationService`` and ``Ports`` are Lictor extensions, included if set.
    """

    source_name: str
    destination_name: str
    id: str
    description: str
    source_ns: str
    source_service: str = ""
    source_peer: str = ""
    ports: tuple[str, ...] | UnsetType = UNSET
    destination_ns: str
    destination_service: str = ""
    source_type: str
    action: str | UnsetType = UNSET
    permissions: tuple[PermissionRow, ...] = ()
    meta: dict[str, str] = {}
    precedence: int
    created_at: str
    updated_at: str
    create_index: int
    modify_index: int
    jwt: JwtRequirement | UnsetType = msgspec.field(default=UNSET, name="JWT")


class IntentionOverride(TypedDict):
    """An intention that decides differently for some of the instances."""

    Source: str
    Destination: str
    Allowed: bool
    ByRequest: bool


class IntentionCheck(TypedDict):
    """``/v1/connect/intentions/check``."""

    Allowed: bool
    Reason: str
    ByRequest: NotRequired[bool]
    Overrides: NotRequired[list[IntentionOverride]]
    Unnamed: NotRequired[dict[str, str]]
    """By ``service:instance``: why the rules for that instance do not match it, and are ignored here."""
    Revoked: NotRequired[dict[str, str]]
    """With ``?revocations``, if known. For ``Source`` and ``Destination``: ``all`` or ``some`` instances, if any."""
    Verdict: NotRequired[str]
    """``allowed``, ``denied``, ``all-http``, ``some-requests``, ``some-instances`` or ``except-instances``."""

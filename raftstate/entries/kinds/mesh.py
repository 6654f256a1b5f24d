"""``mesh``: mesh-wide settings.

Except for request normalization, ``MeshDestinationsOnly``, ``ECDHCurves``, ``DrainTimeout`` and ``NewDefaults``,
only values that match the sidecars' fixed behavior are accepted.
"""

from collections.abc import Mapping
from typing import Any, override

import msgspec

from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Duration, Entry, Problems, Schema
from raftstate.model.proxy.normalization import ESCAPED_SLASH_ACTIONS, UNDERSCORE_ACTIONS, RequestNormalization
from raftstate.model.rows.new_defaults import ALL_NAMES
from raftstate.model.values.ecdh_curves import COMMON_DEFAULTS, CURVES, POST_QUANTUM, EcdhCurves
from raftstate.model.values.input_warnings import warn
from raftstate.model.wire import Wire

_TLS = "sidecars always use TLS 1.3 with each other"
_DEFAULT = "IMPLEMENTATION_SPECIFIC_DEFAULT"


class TransparentProxy(Schema, frozen=True):
    """``TransparentProxy``"""

    mesh_destinations_only: bool = False


class DirectionalTls(Schema, frozen=True):
    """``TLS.Incoming`` and ``TLS.Outgoing``"""

    tls_min_version: str = ""
    tls_max_version: str = ""
    cipher_suites: tuple[str, ...] = ()
    ecdh_curves: tuple[str, ...] = msgspec.field(default=(), name="ECDHCurves")

    unsupported_fields = {
        "TLSMinVersion": (_TLS, ("TLS_AUTO", "TLSv1_0", "TLSv1_1", "TLSv1_2", "TLSv1_3")),
        "TLSMaxVersion": (_TLS, ("TLS_AUTO", "TLSv1_3")),
        "CipherSuites": (f"{_TLS}, whose cipher suites are not configurable", ()),
    }

    @override
    def input_problems(self) -> Problems:
        for name in self.ecdh_curves:
            if name not in CURVES:
                yield "ECDHCurves", f"{name[:80]!r} is not one of {', '.join(CURVES)}"
        if set(self.ecdh_curves) == {POST_QUANTUM}:
            warn(f"ECDHCurves has only {POST_QUANTUM}: a Lictor proxy without OpenSSL 3.5 can no longer use mTLS")


class Tls(Schema, frozen=True):
    """``TLS``"""

    incoming: DirectionalTls | None = None
    outgoing: DirectionalTls | None = None

    @property
    def curves(self) -> EcdhCurves:
        """The groups of both directions, without duplicates."""
        incoming = self.incoming.ecdh_curves if self.incoming is not None else ()
        outgoing = self.outgoing.ecdh_curves if self.outgoing is not None else ()
        return EcdhCurves(tuple(dict.fromkeys(incoming)), tuple(dict.fromkeys(outgoing)))

    @override
    def input_problems(self) -> Problems:
        curves = self.curves
        if set(curves.incoming or COMMON_DEFAULTS) & set(curves.outgoing or COMMON_DEFAULTS):
            return
        if curves.incoming and curves.outgoing:
            yield "", "the ECDHCurves of Incoming and Outgoing have no group in common, so every call would fail"
        else:
            warn("set ECDHCurves in both Incoming and Outgoing: by default, Envoy supports only X25519 and P-256")


class Normalization(Schema, frozen=True):
    """``HTTP.Incoming.RequestNormalization``"""

    insecure_disable_path_normalization: bool = False
    merge_slashes: bool = False
    path_with_escaped_slashes_action: str = ""
    headers_with_underscores_action: str = ""

    @override
    def input_problems(self) -> Problems:
        for field, value, allowed in (
            (
                "PathWithEscapedSlashesAction",
                self.path_with_escaped_slashes_action,
                (_DEFAULT, *ESCAPED_SLASH_ACTIONS),
            ),
            ("HeadersWithUnderscoresAction", self.headers_with_underscores_action, ("ALLOW", *UNDERSCORE_ACTIONS)),
        ):
            if value and value.upper() not in allowed:
                yield field, f"{value!r} must be one of {', '.join(allowed)}"


class Incoming(Wire, frozen=True):
    """``HTTP.Incoming``"""

    request_normalization: Normalization | None = None


class Http(Schema, frozen=True):
    """``HTTP``"""

    sanitize_x_forwarded_client_cert: bool = False
    incoming: Incoming | None = None

    unsupported_fields = {"SanitizeXForwardedClientCert": ("applications always receive the caller's identity", ())}


class Peering(Schema, frozen=True):
    """``Peering``"""

    peer_through_mesh_gateways: bool = False


class MeshEntry(Entry, frozen=True):
    """``mesh``"""

    transparent_proxy: TransparentProxy | None = None
    allow_enabling_permissive_mutual_tls: bool = msgspec.field(default=False, name="AllowEnablingPermissiveMutualTLS")
    validate_clusters: bool = False
    tls: Tls | None = None
    http: Http | None = None
    peering: Peering | None = None
    new_defaults: dict[str, bool] | None = None
    """A Lictor extension; see `raftstate.model.rows.new_defaults`."""
    drain_timeout: Duration = 0
    """A Lictor extension; see `raftstate.model.proxy.draining`."""

    unsupported_fields = {
        "ValidateClusters": ("it is specific to Envoy", ()),
    }

    @override
    def input_problems(self) -> Problems:
        for name in self.new_defaults or ():
            if name not in ALL_NAMES:
                yield "NewDefaults", f"{name[:80]!r} is not one of {', '.join(ALL_NAMES)}"


def is_mesh_only(entry: Mapping[str, Any] | None) -> bool:
    """Whether a stored ``mesh`` entry sets ``MeshDestinationsOnly``."""
    return bool(((entry or {}).get("TransparentProxy") or {}).get("MeshDestinationsOnly"))


def curves_of(entry: Mapping[str, Any] | None) -> EcdhCurves:
    """Return the ``ECDHCurves`` of a stored ``mesh`` entry."""
    return msgspec.convert((entry or {}).get("TLS") or {}, Tls).curves


def normalization_of(entry: Mapping[str, Any] | None) -> RequestNormalization | None:
    """Return what a stored ``mesh`` entry specifies for incoming requests; None if that is the default."""
    http = msgspec.convert(entry.get("HTTP"), Http | None) if entry else None
    block = http.incoming.request_normalization if http is not None and http.incoming is not None else None
    if block is None:
        return None
    slashes, underscores = (
        block.path_with_escaped_slashes_action.upper(),
        block.headers_with_underscores_action.upper(),
    )
    settings = RequestNormalization(
        block.insecure_disable_path_normalization,
        block.merge_slashes,
        slashes if slashes in ESCAPED_SLASH_ACTIONS else "",
        underscores if underscores in UNDERSCORE_ACTIONS else "",
    )
    return settings if settings != RequestNormalization() else None


MESH = Kind(
    "mesh",
    MeshEntry,
    read="anyone",
    write="mesh",
    level=1,
    only_name="mesh",
    editor=EditorHelp(
        label="Mesh",
        description=("Mesh-wide settings, such as request normalization and egress control."),
        fields={
            "DrainTimeout": "how long the calls of an instance that has left may continue, such as 30s",
            "TransparentProxy.MeshDestinationsOnly": "true blocks intercepted connections that leave the mesh",
            "TLS.Incoming.TLSMinVersion": "up to TLSv1_3, which all sidecars use",
        },
        template={"TLS": {"Incoming": {"TLSMinVersion": "TLSv1_3"}}},
    ),
)

"""``mesh``: mesh-wide settings. A value is accepted only if it matches what sidecars already do."""

from __future__ import annotations

import msgspec

from raftstate.chain.form import Entry, Part
from raftstate.chain.kinds.record import Kind, Page
from raftstate.model.wire import Wire

_NO_TRANSPARENCY = "transparent proxy mode is not supported: applications call their sidecar's upstreams"
_TLS = "sidecars always use TLS 1.3 with each other"
_PATHS = "paths are always normalized, and ambiguous ones are rejected"


class Transparency(Part, frozen=True):
    """``TransparentProxy``"""

    mesh_destinations_only: bool = False

    fields_unserved = {"MeshDestinationsOnly": (_NO_TRANSPARENCY, ())}


class DirectionalTls(Part, frozen=True):
    """``TLS.Incoming`` and ``TLS.Outgoing``"""

    tls_min_version: str = ""
    tls_max_version: str = ""
    cipher_suites: tuple[str, ...] = ()

    fields_unserved = {
        "TLSMinVersion": (_TLS, ("TLS_AUTO", "TLSv1_0", "TLSv1_1", "TLSv1_2", "TLSv1_3")),
        "TLSMaxVersion": (_TLS, ("TLS_AUTO", "TLSv1_3")),
        "CipherSuites": (f"{_TLS}, whose cipher suites are not configurable", ()),
    }


class Tls(Wire, frozen=True):
    """``TLS``"""

    incoming: DirectionalTls | None = None
    outgoing: DirectionalTls | None = None


class Normalization(Part, frozen=True):
    """``HTTP.Incoming.RequestNormalization``"""

    insecure_disable_path_normalization: bool = False
    merge_slashes: bool = False
    """Slashes are always merged when a path is matched."""
    path_with_escaped_slashes_action: str = ""
    headers_with_underscores_action: str = ""

    fields_unserved = {
        "InsecureDisablePathNormalization": (_PATHS, ()),
        "PathWithEscapedSlashesAction": (_PATHS, ("IMPLEMENTATION_SPECIFIC_DEFAULT", "REJECT_REQUEST")),
        "HeadersWithUnderscoresAction": ("headers with underscores are always forwarded", ("ALLOW",)),
    }


class Incoming(Wire, frozen=True):
    """``HTTP.Incoming``"""

    request_normalization: Normalization | None = None


class Http(Part, frozen=True):
    """``HTTP``"""

    sanitize_x_forwarded_client_cert: bool = False
    incoming: Incoming | None = None

    fields_unserved = {"SanitizeXForwardedClientCert": ("applications always receive the caller's identity", ())}


class Peering(Part, frozen=True):
    """``Peering``"""

    peer_through_mesh_gateways: bool = False

    fields_unserved = {"PeerThroughMeshGateways": ("cluster peering is not supported", ())}


class MeshEntry(Entry, frozen=True):
    """``mesh``"""

    transparent_proxy: Transparency | None = None
    allow_enabling_permissive_mutual_tls: bool = msgspec.field(default=False, name="AllowEnablingPermissiveMutualTLS")
    validate_clusters: bool = False
    tls: Tls | None = None
    http: Http | None = None
    peering: Peering | None = None

    fields_unserved = {
        "AllowEnablingPermissiveMutualTLS": ("connections between sidecars always use mutual TLS", ()),
        "ValidateClusters": ("is specific to Envoy and not supported", ()),
    }


MESH = Kind(
    "mesh",
    MeshEntry,
    read="anyone",
    write="mesh",
    level=1,
    only_name="mesh",
    page=Page(
        label="Mesh",
        what="Mesh-wide settings. Consul's settings are accepted if they match what Lictor already does.",
        fields={"TLS.Incoming.TLSMinVersion": "up to TLSv1_3, which all sidecars use"},
        fresh={"TLS": {"Incoming": {"TLSMinVersion": "TLSv1_3"}}},
    ),
)

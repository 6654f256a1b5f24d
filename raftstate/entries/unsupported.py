"""Fields of Consul's configuration entries that Lictor does not support. Pure.

Clients send whole entries, so a value is accepted if it is empty or describes what Lictor does anyway. Any other
value is rejected, or gets a warning (`IGNORED_FIELDS`), so that a setting never appears to be applied.
Only user input is checked. Replicas skip the check, so that they apply whatever an older release accepted.
"""

from collections.abc import Mapping
from typing import Any

from raftstate.model.rows.mesh_gateway import GATEWAY_MODES

CONNECTION_BALANCE = (
    "the only supported value is 'exact_balance', which applies to Envoy's threads",
    ("exact_balance",),
)
MESH_GATEWAY = ("Mode must be none, local or remote", GATEWAY_MODES)
IGNORED_FIELDS = frozenset((
    "BootstrapMetadataLabelsKey", "CipherSuites", "ConsecutiveGatewayFailure", "ConsulVersion",
    "DynamicMetadataFromHeaders", "EnforcingConsecutiveGatewayFailure", "EnvoyVersion", "InsertOptions",
    "MaxRequestHeadersKB", "MetadataContextNamespaces", "SanitizeXForwardedClientCert", "StatPrefix", "TLSMaxVersion",
    "ValidateClusters",
))  # fmt: skip
"""The unsupported fields that get only a warning, because no call is misrouted or allowed without them."""
NO_SAMENESS_GROUPS = "sameness groups are not supported: name each peer in Peer"
NO_LOCALITY = "the only supported mode is 'failover', in a service-resolver"


def is_non_default(value: Any, accepted: tuple[str, ...]) -> bool:
    """Whether a value requests anything other than the default behaviour."""
    if isinstance(value, Mapping):
        return any(is_non_default(item, accepted) for item in value.values())
    if isinstance(value, list | tuple):
        return any(is_non_default(item, accepted) for item in value)
    return value not in accepted if isinstance(value, str) and value else bool(value)

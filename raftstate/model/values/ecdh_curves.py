"""The key exchange groups of mesh TLS, from ``ECDHCurves`` in the ``mesh`` entry."""

from raftstate.model.wire import Wire

POST_QUANTUM = "X25519MLKEM768"
CURVES = (POST_QUANTUM, "X25519", "P-256", "P-384", "P-521")
"""Consul, Envoy and OpenSSL all know them by these names."""
COMMON_DEFAULTS = ("X25519", "P-256")
"""The groups that every proxy supports by default."""


class EcdhCurves(Wire, frozen=True):
    """The groups for each direction, preferred first. Empty selects the TLS library's defaults."""

    incoming: tuple[str, ...] = ()
    outgoing: tuple[str, ...] = ()


DEFAULT_CURVES = EcdhCurves()

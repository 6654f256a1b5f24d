"""A private key that was stored in plain text."""

from raftstate.model.wire import Wire

INTENTION = "intention"


class ExposedKey(Wire, frozen=True):
    """Where a key was found. This record holds no secret."""

    kind: str
    """The kind of the configuration entry, or `INTENTION`."""
    name: str
    """The name of the entry, or the ID of the intention. Queries add the intention's source and destination."""
    public_keys: tuple[str, ...] = ()
    """Fingerprints of the entry's certificates that match the key."""

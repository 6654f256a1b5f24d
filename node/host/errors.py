"""The error of this package's work for commands."""

from raftstate.user_errors import UserFacingError


class HostError(UserFacingError):
    """A unit or a data directory of this host cannot be managed."""

"""The root exception of this package."""

from raftstate.user_errors import UserFacingError


class NamespaceError(UserFacingError):
    """An app's network namespace cannot be created, found or entered."""

"""The root exception of this package."""

from raftstate.user_errors import UserFacingError


class SidecarError(UserFacingError):
    """A sidecar or gateway cannot start, reload or continue."""

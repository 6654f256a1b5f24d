"""The root exception of this package."""

from raftstate.user_errors import UserFacingError


class IntegrationError(UserFacingError):
    """A process of the Kubernetes integration cannot do its job."""

"""The error of the mirror and the handover."""

from raftstate.user_errors import UserFacingError


class MigrationError(UserFacingError):
    """A step of a migration failed. Catch `UserFacingError` instead, which includes the errors of the API client."""


class NotJoined(MigrationError):
    """This host has no node certificate, so it cannot ask Lictor's servers yet."""


class TakeOverFailed(MigrationError):
    """Lictor's agent does not start with Consul's configuration. Only an operator can correct that."""

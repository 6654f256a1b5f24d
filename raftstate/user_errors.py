"""The errors that end a command or a proxy process with a message instead of a traceback."""


class UserFacingError(Exception):
    """Its message is complete: it says what failed, and what to do next."""

    reason = ""
    """For an agent's error response, its code from `raftstate.model.reason_codes`."""


class UsageError(UserFacingError):
    """The user's flags, settings or input files are invalid."""


class InvalidFile(UsageError):
    """A file's content is invalid. ``problem`` does not name the file."""

    def __init__(self, name: str, problem: str, separator: str = " ") -> None:
        super().__init__(f"{name}{separator}{problem}")
        self.problem = problem

"""The flags that ``lictor logs`` and ``lictor cluster logs`` share."""

from cli.terminal.flags import Flag, whole_number

LEVELS = ("trace", "debug", "info", "warn", "err")
JSON_LINES = Flag("json", "print JSON lines", switch=True, aliases=("log-json",))


def level_flag(default: str) -> Flag:
    """Return ``-log-level``."""
    return Flag("log-level", f"minimum log level: {', '.join(LEVELS)} (default {default})", "LEVEL")


def log_flags(lines_help: str, default_level: str) -> tuple[Flag, ...]:
    """Return the flags of a command that prints the end of a log."""
    return (
        Flag("follow", "keep streaming new lines until Ctrl-C", switch=True, aliases=("f",)),
        Flag("lines", lines_help, "N", parse=whole_number, aliases=("n",)),
        level_flag(default_level),
        JSON_LINES,
    )

"""The names of the checks that Lictor gives to an instance without one of its own; see `node.agent.app_checks`."""

from collections.abc import Mapping

APP_CHECK = "App listening"
APP_CHECK_PREFIX = "_app_listening:"
"""ID prefix of the check that the agent adds. Some commands register one with the same name, under another ID."""
SIDECAR_PROBES_NOTE = "The sidecar runs this check, because the agent cannot reach the application."
COMMAND_CHECK = "Command running"
APP_CHECK_META = "lictor-app-check"
"""The key of an instance's metadata with which it opts out."""


def command_check_id(instance: str) -> str:
    """Return the ID of the check that a sidecar adds when its command fails."""
    return f"service:{instance}:command"


def opts_out(meta: Mapping[str, str]) -> bool:
    """Whether an instance's metadata turns the agent's check off."""
    return meta.get(APP_CHECK_META, "").lower() == "false"


def opt_out_problem(meta: Mapping[str, str]) -> str:
    """Return what is wrong with that key; empty if nothing is."""
    value = meta.get(APP_CHECK_META, "true")
    if value.lower() in ("true", "false"):
        return ""
    return f'{APP_CHECK_META} must be "true" or "false", not {value[:40]!r}'


def is_own_check(check_id: str, name: str) -> bool:
    """Whether a check of an instance belongs to its user, so that Lictor adds none."""
    return name != COMMAND_CHECK and not check_id.startswith((APP_CHECK_PREFIX, "_service_maintenance:"))

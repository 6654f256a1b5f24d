"""Parses and validates auto-join entries: ``provider=NAME key=value ...`` and ``exec=COMMAND``. Pure."""

import re
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import override
from urllib.parse import urlsplit

from node.config.auto_join.errors import AutoJoinError
from node.config.auto_join.syntax import parse_pairs

EXEC = "exec"
SECRET_KEYS = ("access_key_id", "secret_access_key", "session_token")
SERVICE_PRINCIPAL = {
    "tenant_id": "ARM_TENANT_ID",
    "client_id": "ARM_CLIENT_ID",
    "secret_access_key": "ARM_CLIENT_SECRET",
}
"""Azure's credentials: the keys, with the environment variables that they default to."""
_EXEC_PREFIX = re.compile(r"\s*exec\s*=")
_PLAIN_NAME = re.compile(r"[a-z][a-z0-9_]{0,23}")
"""The form of a key or provider name. Other text may be part of a badly quoted secret, and is never displayed."""


@dataclass(frozen=True)
class Source:
    """A validated entry."""

    provider: str
    settings: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The provider's settings, without the empty ones."""
    command: tuple[str, ...] = field(default=(), repr=False)
    warnings: tuple[str, ...] = ()

    @override
    def __str__(self) -> str:
        """Describe the entry for logs, without credentials or the command's arguments."""
        if self.provider == EXEC:
            return f"exec={self.command[0]}"
        shown = (f"{key}={value}" for key, value in self.settings.items() if key not in (*SECRET_KEYS, "endpoint"))
        return " ".join((f"provider={self.provider}", *shown))


def is_source(entry: str) -> bool:
    """Whether an entry of ``retry_join`` is for auto-join. Addresses and host names never contain ``=``."""
    return bool(_EXEC_PREFIX.match(entry)) or "=" in re.sub(r"\{\{.*?\}\}", "", entry)


def describe(entry: str) -> str:
    """Return an entry of ``retry_join`` in a form that is safe to display."""
    try:
        return str(parse_source(entry)) if is_source(entry) else entry
    except AutoJoinError:
        return "(invalid auto-join entry)"


def parse_source(entry: str) -> Source:
    """Parse an entry for which `is_source` is true. Raises AutoJoinError."""
    if prefix := _EXEC_PREFIX.match(entry):
        return _parse_command(entry[prefix.end() :])
    pairs = parse_pairs(entry)
    provider = pairs.pop("provider", "")
    if provider not in _PROVIDERS:
        problem = f"provider {_display(provider)} is not supported" if provider else "provider is missing"
        raise AutoJoinError(f"{problem}: use provider=aws, gce or azure, or exec=COMMAND to print the addresses")
    keys, validate = _PROVIDERS[provider]
    known = ("endpoint", *keys.split())
    settings = {key: value for key, value in pairs.items() if key in known and value}
    warnings = [
        f"{_display(key)} has no effect: provider={provider} has no such key" for key in pairs if key not in known
    ]
    if "endpoint" in settings and not _is_url(settings["endpoint"]):
        raise AutoJoinError("endpoint must be an http or https URL without a user name or password")
    warnings += validate(settings)
    return Source(provider, settings, warnings=tuple(warnings))


def _parse_command(text: str) -> Source:
    try:
        command = tuple(shlex.split(text))
    except ValueError:
        raise AutoJoinError("the command of exec= has an unclosed quote or ends in a backslash") from None
    if not command or not command[0] or "\0" in text:
        raise AutoJoinError("exec= needs a command, such as exec=/usr/local/bin/list-servers")
    if "=" in command[0]:
        raise AutoJoinError("exec= runs without a shell: to set a variable, use exec=env NAME=VALUE COMMAND")
    return Source(EXEC, command=command)


def _display(name: str) -> str:
    return name if _PLAIN_NAME.fullmatch(name) else "(name hidden)"


def _is_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        return url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0 and "@" not in url.netloc
    except ValueError:
        return False


def _validate_aws(settings: dict[str, str]) -> list[str]:
    """Remove the values that go-discover replaces with its defaults, and return a warning for each."""
    if "tag_key" not in settings:
        raise AutoJoinError("provider=aws needs tag_key and tag_value")
    warnings = []
    address_types = ("private_v4",) if settings.get("service") == "ecs" else ("private_v4", "public_v4", "public_v6")
    for key, choices in (("service", ("ec2", "ecs")), ("addr_type", address_types)):
        if settings.get(key, choices[0]) not in choices:
            del settings[key]
            warnings.append(f"{key} must be one of {', '.join(choices)}; using {choices[0]}")
    if ("access_key_id" in settings) != ("secret_access_key" in settings):
        warnings.append("access_key_id and secret_access_key have no effect unless both are set")
    if settings.get("service") != "ecs":
        warnings += [f"{key} has no effect without service=ecs" for key in settings if key.startswith("ecs_")]
    return warnings


def _validate_gce(settings: dict[str, str]) -> list[str]:
    if ("label_key" in settings) != ("label_value" in settings) or not settings.keys() & {"tag_value", "label_key"}:
        raise AutoJoinError("provider=gce needs tag_value, or both label_key and label_value")
    return []


def _validate_azure(settings: dict[str, str]) -> list[str]:
    by_tag = {"tag_name", "tag_value"}
    by_scale_set = {"resource_group", "vm_scale_set"}
    if settings.keys() & (by_tag | by_scale_set) not in (by_tag, by_scale_set):
        raise AutoJoinError("provider=azure needs either tag_name and tag_value, or resource_group and vm_scale_set")
    warnings = []
    if settings.pop("msft_telemetry_opt_in", "").lower() in ("1", "t", "true"):
        warnings.append("msft_telemetry_opt_in has no effect: Lictor sends no telemetry")
    if 0 < len(missing := [key for key in SERVICE_PRINCIPAL if key not in settings]) < len(SERVICE_PRINCIPAL):
        variables = " and ".join(SERVICE_PRINCIPAL[key] for key in missing)
        warnings.append(f"the service principal has no effect unless the environment sets {variables}")
    return warnings


_PROVIDERS: dict[str, tuple[str, Callable[[dict[str, str]], list[str]]]] = {
    "aws": (
        "region tag_key tag_value addr_type access_key_id secret_access_key session_token service ecs_cluster "
        "ecs_family",
        _validate_aws,
    ),
    "gce": ("project_name zone_pattern tag_value label_key label_value credentials_file", _validate_gce),
    "azure": (
        "tenant_id client_id subscription_id secret_access_key tag_name tag_value resource_group vm_scale_set "
        "msft_telemetry_opt_in",
        _validate_azure,
    ),
}
"""Each provider's keys, and the function that validates their values."""

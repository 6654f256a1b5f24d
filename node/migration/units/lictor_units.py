"""The package's units on a host that migrates: their files, their arguments and their start.

Every function can be repeated, and raises UserFacingError or NodeError.
"""

import json
import os
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from node.api.client.client import ApiClient
from node.config.consul.parsed_config import classify_keys
from node.config.trusted_network import VARIABLE as TRUST_VARIABLE
from node.config.trusted_network import trusts_network
from node.host.directory import DATA_DIR, HostDirectory
from node.host.files import write_public
from node.host.host_tokens import MANAGEMENT, read_token
from node.host.paths import exists
from node.host.stored_files import json_of, read_stored
from node.host.systemctl import systemctl
from node.host.units import AGENT_UNIT, DEFAULTS_FILE, Systemd, Unit, sidecar_unit_name
from node.host.users import as_owner
from node.migration.errors import MigrationError
from node.migration.units import stand_ins
from node.migration.units.record import ETC, Record

CONFIG_DIR = ETC / "agent.d"
OVERRIDES_FILE = ETC / "overrides.json"
AGENT_FLAGS = ("-config-dir", str(CONFIG_DIR), "-config-file", str(OVERRIDES_FILE))
AGENT_SERVICE = f"{AGENT_UNIT}.service"
FILES = HostDirectory(DATA_DIR)
FOLLOWER_UNIT = "lictor-migrate"
BESIDE_FILE = ETC / "beside-consul.json"
BESIDE_KEYS = ("https_cert_file", "https_key_file")
"""The settings of ``[node]`` that a server may get as flags until it takes over from Consul."""
_BESIDE_SETTINGS = tuple(f"-set=node.{key}=" for key in BESIDE_KEYS)


def set_agent_flags(flags: Sequence[str]) -> None:
    """Give the agent's unit the arguments of a step of the migration. The operator's ``-set=`` flags stay."""
    settings = [flag for flag in _agent_flags() if flag.startswith("-set=")]
    _write_agent_flags([*flags, *(flag for flag in settings if not flag.startswith(_BESIDE_SETTINGS))])


def _agent_flags() -> list[str]:
    return shlex.split(_unit_variable("AGENT_OPTIONS"))


def _write_agent_flags(flags: Sequence[str]) -> None:
    """Give the agent's unit these arguments, and the trust in the network that this command has."""
    values = {"AGENT_OPTIONS": shlex.join(flags)} | ({TRUST_VARIABLE: "1"} if trusts_network() else {})
    before = DEFAULTS_FILE.read_text().splitlines() if exists(DEFAULTS_FILE) else []
    lines = [line for line in before if line.strip().partition("=")[0] not in values]
    lines += [f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in values.items()]
    write_public(DEFAULTS_FILE, "\n".join((*lines, "")).encode())


def override_settings(values: Mapping[str, object]) -> None:
    """Change the ``-set`` flags of the agent's unit. A value of None removes one."""
    prefixes = tuple(f"-set={key}=" for key in values)
    flags = [flag for flag in _agent_flags() if not flag.startswith(prefixes)]
    flags += [f"-set={key}={json.dumps(value)}" for key, value in values.items() if value is not None]
    _write_agent_flags(flags)


def inherit_trust() -> None:
    """Trust the network in this process if the agent's unit does."""
    if value := _unit_variable(TRUST_VARIABLE):
        os.environ.setdefault(TRUST_VARIABLE, value)


def _unit_variable(name: str) -> str:
    lines = DEFAULTS_FILE.read_text().splitlines() if exists(DEFAULTS_FILE) else []
    values = {key: value for key, _, value in (line.strip().partition("=") for line in lines)}
    try:
        return " ".join(shlex.split(values.get(name, "")))
    except ValueError:
        raise MigrationError(f"{DEFAULTS_FILE}: write the value of {name} on one line, in quotes") from None


def sidecar_replacements(record: Record) -> dict[str, str]:
    """Return the unit that replaces each of Consul's sidecar units."""
    names = {unit: sidecar_unit_name(instance) for instance, unit in record.sidecar_units.items()}
    return {unit: f"{name.removesuffix('.service')}.service" for unit, name in names.items()}


def start_units(record: Record) -> None:
    """Start Lictor's agent and sidecars, now and at each boot."""
    sidecars = sidecar_replacements(record).values()
    systemctl("enable", "--no-reload", "--", AGENT_UNIT, *sidecars)
    # The sidecars load their code while the agent starts, and then wait for it.
    systemctl("start", "--no-block", stand_ins.ALONE, "--", AGENT_UNIT, *sidecars)
    Systemd().start_enabled(Unit(AGENT_UNIT))
    stand_ins.activate(*record.units)


def own_api() -> ApiClient:
    """Return this host's server, with the host's management token."""
    with as_owner(DATA_DIR):
        return ApiClient(f"unix://{FILES.socket}", token=read_token(DATA_DIR, MANAGEMENT))


def shared_secret() -> str:
    """Return the secret of the `shared_token`, until this host has taken over; empty without ACLs."""
    advice = "Correct that place by hand, or restore the file"
    config = read_stored(BESIDE_FILE, json_of(dict[str, Any]), advice) or {}
    return classify_keys(config).text("acl.tokens.initial_management")

"""Installs the files of the Lictor agent that replaces this host's Consul agent.

Every function can be repeated, and raises UserFacingError or NodeError.
"""

import json
import shutil
from pathlib import Path

from msgspec.structs import replace

from cli.commands.agent.consul import configuration
from cli.commands.migrate.units import settings
from cli.commands.migrate.units.consul_host import ConsulHost, find_consul
from cli.errors import CliError
from cli.terminal.flags import Args
from cli.terminal.input.files import files_in, read_bytes
from cli.terminal.output import note
from node.config.consul.merge import merge
from node.config.consul.this_host import this_host
from node.config.consul.translate import translate
from node.host.directory import DATA_DIR, StateDirectory
from node.host.files import remove, update_private, write_private
from node.host.host_tokens import instance_token, save_tokens
from node.host.paths import exists, is_dir
from node.host.systemctl import systemctl
from node.host.units import AGENT_UNIT
from node.host.users import as_owner
from node.migration.adoption import MARKER, save_adopted
from node.migration.consul_files import read_consul_registrations
from node.migration.units.lictor_units import CONFIG_DIR, FILES, OVERRIDES_FILE
from node.migration.units.record import ETC, Record, read_record, save_record
from raftstate.model.values.input_warnings import lenient

LINKS = ETC / "credentials"
_PERSISTED_TOKENS = "acl-tokens.json"


def require_unused() -> None:
    """Raise CliError if the package's agent on this host is not part of the migration."""
    if read_record() is None and exists(FILES.config):
        raise CliError(
            f"{DATA_DIR} belongs to another Lictor agent. If that is no longer needed, stop {AGENT_UNIT}, and empty "
            "the directory"
        )


def install(host: ConsulHost) -> None:
    """Copy Consul's configuration and tokens, and link to its certificates, so that their renewals are followed."""
    tls_files = {key: host.directory / file for key, file in settings.tls_files(host.config).items()}
    persisted = host.data_dir / _PERSISTED_TOKENS
    with host.user.acting():
        copies = {CONFIG_DIR / name: read_bytes(str(file)) for name, file in host.files.items()}
        credentials = {key: _read_credential(path) for key, path in tls_files.items()}
        tokens = read_bytes(str(persisted)) if exists(persisted) else b"{}"
    for directory in (CONFIG_DIR, LINKS, settings.CREDENTIALS):
        directory.mkdir(exist_ok=True)
        directory.chmod(0o755)
    for stale in set(CONFIG_DIR.iterdir()) - copies.keys():
        remove(stale)
    for path, content in copies.items():
        write_for_agent(path, content)
    write_config(OVERRIDES_FILE, merge([host.flags, host.overrides]))
    for key, content in credentials.items():
        _install_credential(settings.credential_name(key), tls_files[key], content)
    with as_owner(DATA_DIR):
        update_private(DATA_DIR / _PERSISTED_TOKENS, tokens)
        save_tokens(DATA_DIR, {instance_token(sidecar.instance): sidecar.token for sidecar in host.sidecars})


def copy_again(saved: Record) -> Record:
    """Copy the configuration of Consul's server, if it runs. Return the record that then applies."""
    host = find_consul()
    if host is None:
        return saved
    host = host.with_overrides(saved.server_overrides)
    record = replace(
        host.record(),
        consul_servers=saved.consul_servers,
        server_overrides=saved.server_overrides,
        beside_flags=saved.beside_flags,
    )
    install(host)
    save_record(record)
    return record


def _read_credential(path: Path) -> bytes:
    files = files_in(path, ()) if is_dir(path) else [path]
    return b"\n".join(read_bytes(str(file)) for file in files)


def _install_credential(name: str, path: Path, content: bytes) -> None:
    write_for_agent(settings.CREDENTIALS / name, content)  # as the unit does at each start
    if is_dir(path):
        write_for_agent(LINKS / name, content)
    else:
        (LINKS / name).unlink(missing_ok=True)
        (LINKS / name).symlink_to(path)


def write_config(path: Path, config: settings.Config) -> None:
    """Write a configuration file."""
    write_for_agent(path, json.dumps(config, indent=2).encode() + b"\n")


def write_for_agent(path: Path, content: bytes) -> None:
    """Write a file that only root can change, and that the agent's group can read."""
    write_private(path, content)
    shutil.chown(path, group=DATA_DIR.stat().st_gid)
    path.chmod(0o640)


def mark_as_set_up(record: Record) -> None:
    """Make the agent serve the host socket, and this host's commands use it, as after ``lictor setup``."""
    is_plain = record.local_api.address.startswith("http://")
    address = record.local_api.address.removeprefix("http://") if is_plain else f"unix://{FILES.socket}"
    with as_owner(DATA_DIR):
        update_private(FILES.api_address, f"{address}\n".encode())


def adopt_registrations(record: Record) -> None:
    """Stop Lictor's agent, and give it what was registered through the API of Consul's, unless it has that."""
    state_dir = FILES.states / record.node
    if exists(state_dir / "agent" / MARKER):
        return
    systemctl("stop", AGENT_UNIT)
    with record.user.acting():
        saved = read_consul_registrations(Path(record.data_dir))
    for problem in saved.problems:
        note(f"Warning: cannot adopt a registration, so register it again: {problem}")
    with lenient():
        agent = translate(configuration(Args({"config": [CONFIG_DIR, OVERRIDES_FILE]}, [], [])), this_host())
    with as_owner(DATA_DIR):
        remove(StateDirectory(state_dir).configured)  # without it, the agent also adopts Consul's persisted tokens
        save_adopted(saved, DATA_DIR, state_dir, agent)

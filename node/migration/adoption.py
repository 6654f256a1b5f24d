"""Takes over the services and checks that were registered through the API of this host's Consul agent.

Consul's files are only read, so its agent can start again. All functions block on disk I/O.
"""

import logging
from collections.abc import Iterable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from node.agent.checks.ttl_states import TTL_ADVICE, TtlState
from node.agent.local import Owner
from node.agent.store import SavedCheck, SavedService
from node.backend.acl.agent_tokens import AgentTokens
from node.config.consul.agent import ConsulAgent
from node.config.consul.persisted_tokens import read_persisted_tokens
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition
from node.host.files import file_name, write_private
from node.host.paths import exists
from node.host.stored_files import read_or_set_aside
from node.migration.consul_files import SavedRegistrations, read_consul_registrations

log = logging.getLogger("lictor.configuration")

MARKER = "adopted-from-consul"
"""A file in the agent's directory. While it exists, Lictor's registrations are newer than Consul's."""
TTL_FILE = "ttl-checks.json"
_WRITTEN_BY_CONSUL = ("serf/local.snapshot", "services", "checks")
_WRITTEN_BY_LICTOR = ("agent.pid", "agent/node-id", f"agent/{MARKER}")


def adopt_registrations(data_dir: Path, state_dir: Path, agent: ConsulAgent) -> None:
    """Copy the registrations in Consul's ``data_dir`` to a node's ``state_dir``, if Consul has run more recently.

    Raises Unwritable.
    """
    if _last_write(data_dir, _WRITTEN_BY_CONSUL) <= _last_write(state_dir, _WRITTEN_BY_LICTOR):
        return
    saved = read_consul_registrations(data_dir)
    for problem in saved.problems:
        log.error("cannot adopt a registration of Consul's agent, so register it again: %s", problem)
    log.info("adopting %d services and %d checks from Consul's agent", len(saved.services), len(saved.checks))
    save_adopted(saved, data_dir, state_dir, agent)


def save_adopted(saved: SavedRegistrations, data_dir: Path, state_dir: Path, agent: ConsulAgent) -> None:
    """Write registrations for an agent that is not running. ``data_dir`` has Consul's tokens. Raises Unwritable."""
    directory = state_dir / "agent"
    state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    directory.mkdir(exist_ok=True, mode=0o700)
    _save_all(directory, saved, {item.definition.service_id(): item.definition for item in agent.services})
    _save_first_tokens(directory / "acl-tokens.json", data_dir, agent)
    states = read_or_set_aside(directory / TTL_FILE, dict[str, TtlState], TTL_ADVICE) or {}
    write_private(directory / TTL_FILE, msgspec.json.encode(states | saved.ttl_states))
    write_private(directory / MARKER, b"")


def _save_first_tokens(path: Path, data_dir: Path, agent: ConsulAgent) -> None:
    """Save the tokens for requests without one. The agent answers DNS before it has applied its configuration."""
    if exists(path):
        return
    secrets = read_persisted_tokens(data_dir) if agent.persists_tokens else {}
    secrets.update(agent.tokens)
    tokens = AgentTokens(path)
    for kind in secrets.keys() & {"default", "dns"}:
        tokens.set(kind, secrets[kind])


def _save_all(directory: Path, saved: SavedRegistrations, configured: dict[str, ServiceDefinition]) -> None:
    checks_by_service: dict[str, list[CheckDefinition]] = {service_id: [] for service_id in saved.services}
    for check in saved.checks.values():
        if check.service_id in saved.services and check.type():
            checks_by_service[check.service_id].append(check)
        elif check.service_id in saved.services or not check.service_id:
            _save(directory, check.check_id, SavedCheck(check, Owner.API))
        elif check.service_id in configured:  # saved checks are restored before the configuration is applied
            service = replace(configured[check.service_id], check=None, checks=())
            _save(directory, check.service_id, SavedService(service, owner=Owner.FILE))
            _save(directory, check.check_id, SavedCheck(check, Owner.API))
        else:
            log.warning("check %s is not adopted: its service %s is unknown", check.check_id, check.service_id)
    for service_id, checks in checks_by_service.items():
        owners = {check.check_id: Owner.API for check in checks}
        adopted = replace(saved.services[service_id], checks=tuple(checks), owner=Owner.API, check_owners=owners)
        _save(directory, service_id, adopted)


def _save(directory: Path, id: str, saved: SavedService | SavedCheck) -> None:
    write_private(directory / saved.folder / file_name(id), msgspec.json.encode(saved))


def _last_write(directory: Path, names: Iterable[str]) -> float:
    paths = [directory / name for name in names]
    return max((path.stat().st_mtime for path in paths if exists(path)), default=0.0)

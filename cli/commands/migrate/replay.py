"""Gives Consul's agent the registrations that were made or removed through the API while the host ran Lictor."""

import shutil
import time
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from cli.api.client import Api
from node.agent.checks.ttl_states import TTL_ADVICE, TtlState
from node.agent.local import Owner
from node.agent.store import AgentStore, SavedCheck, SavedService
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition
from node.host.directory import HostDirectory
from node.host.paths import exists, matching
from node.host.stored_files import read_or_set_aside
from node.host.users import User
from node.migration.adoption import MARKER, TTL_FILE
from node.migration.consul_files import DURATIONS, SavedRegistrations, read_consul_registrations, set_fields
from node.processes.startup.configured import Registered, read_registered
from raftstate.model.rows.catalog import SIDECAR_SUFFIX
from raftstate.model.values.address import host_port
from raftstate.model.values.durations import format_duration


def replay_registrations(consul: Api, data_dir: Path, lictor_dir: Path, node: str) -> None:
    """Update the local Consul agent, and then delete Lictor's saved registrations. Raises UserFacingError."""
    directory = HostDirectory(lictor_dir).states / node / "agent"
    if not exists(directory / MARKER):
        return
    with _agent_user(lictor_dir).acting():
        ours = _read_lictor_registrations(directory)
    theirs = read_consul_registrations(data_dir)
    renewed = read_consul_registrations(data_dir, since=(directory / MARKER).stat().st_mtime)
    _keep_consuls(ours, theirs, renewed)
    proxies = {id for id, saved in ours.services.items() if saved.service.proxy is not None}
    for check_id, check in theirs.checks.items():
        # Lictor replaces a sidecar's checks with its own, which Consul cannot run.
        if check_id not in ours.checks and check.service_id not in proxies and check_id != "_node_maintenance":
            consul.agent.deregister_check(check_id)
    for service_id in sorted(theirs.services.keys() - ours.services.keys(), reverse=True):  # sidecars first
        consul.agent.deregister_service(service_id, allow_404=True)
    for service_id, saved in ours.services.items():
        before = theirs.services.get(service_id)
        if before is None or (before.service, before.token) != (saved.service, saved.token):
            body = _service_body(saved.service, is_new=before is None)
            _as_owner(consul, saved).agent.register_service(body)
    for check_id, check in ours.checks.items():
        if check != theirs.checks.get(check_id):
            _register_check(_as_owner(consul, ours.services.get(check.service_id)), check)
    _replay_ttl_states(consul, ours)
    forget_registrations(lictor_dir, node)


def _keep_consuls(ours: SavedRegistrations, theirs: SavedRegistrations, renewed: SavedRegistrations) -> None:
    """Change ``ours`` so that nothing replaces what applications have ``renewed`` since Consul's agent is back."""
    ours.services |= renewed.services
    ours.checks |= renewed.checks
    for check_id in renewed.ttl_states:
        ours.ttl_states.pop(check_id, None)
    for service_id, saved in theirs.services.items():
        if saved.service.proxy is not None:  # it keeps the checks that it had in Consul
            ours.checks.pop(f"service:{service_id}:alias", None)


def adopted_node(data_dir: Path) -> str:
    """Return the name of the Lictor agent that has replaced Consul's in a data directory; empty if none has."""
    return next((marker.parents[1].name for marker in matching(data_dir, f"data/*/agent/{MARKER}")), "")


def forget_registrations(data_dir: Path, node: str) -> None:
    """Delete Lictor's saved registrations, because Consul's are newer."""
    directory = HostDirectory(data_dir).states / node / "agent"
    with _agent_user(data_dir).acting():
        (directory / MARKER).unlink(missing_ok=True)
        for folder in (SavedService.folder, SavedCheck.folder):
            shutil.rmtree(directory / folder, ignore_errors=True)


def _agent_user(data_dir: Path) -> User:
    return User.owning(HostDirectory(data_dir).states)


def _read_lictor_registrations(directory: Path) -> SavedRegistrations:
    """Return the saved registrations, without those from configuration files, which Consul reads itself."""
    services, standalone = AgentStore(directory).load()
    configured = read_registered(directory.parent) or Registered()
    from_files = set(configured.services)
    for saved in services:
        connect = saved.service.connect
        if saved.service.service_id() in configured.services and connect and connect.sidecar_service is not None:
            from_files.add(saved.service.service_id() + SIDECAR_SUFFIX)
    checks = [
        check
        for saved in services
        for check in saved.checks
        if saved.service.service_id() not in from_files or saved.check_owners.get(check.check_id) is Owner.API
        if not check.sidecar
    ]
    services = [saved for saved in services if saved.service.service_id() not in from_files]
    checks += [saved.check for saved in standalone if saved.check.check_id not in configured.checks]
    return SavedRegistrations(
        {saved.service.service_id(): saved for saved in services},
        {check.check_id: check for check in checks},
        read_or_set_aside(directory / TTL_FILE, dict[str, TtlState], TTL_ADVICE) or {},
    )


def _as_owner(consul: Api, saved: SavedService | None) -> Api:
    """Return a client with a service's own token, because the agent saves the token of a registration."""
    return consul.copy_with(token=saved.token) if saved is not None and saved.token else consul


def _service_body(service: ServiceDefinition, *, is_new: bool) -> Any:
    if service.connect is not None:  # the sidecar is saved as a service of its own
        service = replace(service, connect=replace(service.connect, sidecar_service=None))
    body = set_fields(msgspec.json.decode(msgspec.json.encode(service)))
    for upstream in body.get("Proxy", {}).get("Upstreams", ()):
        upstream.pop("UpstreamName", None)
    if is_new and service.proxy is not None:
        address = host_port(service.address or "127.0.0.1", service.port)
        check_id = f"service:{service.service_id()}:1"
        body["Check"] = {"CheckID": check_id, "Name": "Connect Sidecar Listening", "TCP": address, "Interval": "10s"}
    return body


def _register_check(consul: Api, check: CheckDefinition) -> None:
    if not check.type():
        consul.agent.set_maintenance(check.service_id, enable=True, reason=check.notes)
        return
    body = set_fields(msgspec.to_builtins(check))
    body |= {name: format_duration(body[name]) for name in DURATIONS if name in body}
    body["ID"] = body.pop("CheckID")
    body.setdefault("Name", check.check_id)
    body.pop("H2PINGUseTLS", None)
    if check.h2ping:
        body["H2PingUseTLS"] = check.h2ping_use_tls
    consul.agent.register_check(body)


def _replay_ttl_states(consul: Api, ours: SavedRegistrations) -> None:
    for check_id, check in consul.agent.checks().fetch().items():
        state = ours.ttl_states.get(check_id)
        if check["Type"] == "ttl" and state is not None and state.expires > time.time():
            consul.agent.update_check(check_id, state.status, state.output)

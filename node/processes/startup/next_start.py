"""Finds out whether a running agent could start again, by loading its files as a start does. It changes nothing."""

import errno
import os
import socket
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from node.backend.acl.management_token import management_secret
from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import certified_name
from node.errors import NodeError
from node.host.directory import HostDirectory
from node.host.free_ports import bind_error
from node.host.paths import exists
from node.host.process_state.records import RECORDER, reportable
from node.host.process_state.status import AGENT, RAFT_DATA_LOST, SETUP_UNFINISHED, Condition, ProcessStatus
from node.host.process_state.survey import CommandCheck, prune, survey
from node.host.unfinished_setup import unfinished_setup
from node.processes.startup.installation import Installation
from node.security.tls.contexts import TlsFiles, client_context, load_cluster_key
from node.security.tls.expiry import datacenter_error
from node.security.tls.https import grpc_settings, https_settings
from raftstate.model.values.address import host_port
from raftstate.model.values.input_warnings import WarningsTo
from raftstate.user_errors import UserFacingError


def survey_host(
    installation: Installation,
    config: ClusterConfig,
    node: NodeConfig,
    check_command: CommandCheck,
    raft_loss: Callable[[], str],
) -> list[ProcessStatus]:
    """Return the processes on the host of an agent that runs with this configuration. Blocks on I/O.

    ``raft_loss`` returns what a server has lost of its files.
    """
    if RECORDER.directory is None:
        return []
    prune(RECORDER.directory)
    loss = raft_loss()
    with WarningsTo(lambda text: None):  # a start or a reload logs them
        statuses = {status.name: status for status in survey(RECORDER.directory, check_command)}
        agent = statuses.get(AGENT, ProcessStatus(AGENT))
        error = loss or agent.next_start_error or next_start_error(installation, config, node)
    host = HostDirectory(config.host_directory)
    lost_socket = str(host.socket) if host.is_set_up() and not os.path.exists(host.socket) else ""
    details = {RAFT_DATA_LOST: loss, SETUP_UNFINISHED: unfinished_setup(host.path)}
    conditions = tuple(Condition(reason, detail) for reason, detail in details.items() if detail)
    statuses[AGENT] = replace(
        agent,
        is_running=True,
        start_failed=False,
        next_start_error=error,
        lost_socket=lost_socket,
        conditions=conditions,
    )
    return list(statuses.values())


def next_start_error(installation: Installation, config: ClusterConfig, node: NodeConfig) -> str:
    """Return why the agent that runs with this configuration would not start again; empty if it would."""
    try:
        wanted = installation.read()
        _check_state(node.data_dir, wanted.node.data_dir)
        _check_credentials(wanted.cluster, wanted.node, config.datacenter)
        _check_new_listeners(wanted.node, node)
        _check_log(wanted.cluster.log.file)
    except (NodeError, UserFacingError, OSError, ValueError) as error:
        return reportable(str(error))
    return ""


def _check_state(current: Path, wanted: Path) -> None:
    if not exists(current / "lock"):
        raise NodeError(f"its state in {current} has been deleted, moved or unmounted")
    if wanted.parent != current.parent and not exists(wanted):
        raise NodeError(f"data_dir has changed, and {wanted} does not have its state, which is in {current}")
    for path in (
        current,
        current / "lock",
        *current.glob("agent/*"),
        *current.glob("raft/*"),
        *current.glob("raft/*/*"),
    ):
        if not os.access(path, os.R_OK | os.W_OK) and os.path.exists(path) and path.name != "lost+found":
            raise NodeError(f"it cannot write to {path}: check its owner and mode, and that the disk is writable")


def _check_credentials(config: ClusterConfig, node: NodeConfig, datacenter: str) -> None:
    files = TlsFiles(config.tls_dir)
    name = certified_name(node.data_dir) or node.name
    client_context(files, name)
    if config.datacenter != datacenter and (mismatch := datacenter_error(files, name, config.datacenter)):
        raise NodeError(f"datacenter has changed in {config.path}: {mismatch.cause}")
    if node.is_server:
        load_cluster_key(files.cluster_key)
    if config.acl_token_file:
        management_secret(config)
    if node.https_port:
        https_settings(node)
    if node.grpc_tls_port:
        grpc_settings(node)


def _listeners(node: NodeConfig) -> set[tuple[str, int]]:
    listeners = {
        (node.http_address, node.http_port),
        (node.https_address, node.https_port),
        (node.dns_address, node.dns_port),
        (node.bind_address, node.rpc_port if node.is_server else 0),
    }
    return {(address, port) for address, port in listeners if port}


def _check_new_listeners(wanted: NodeConfig, running: NodeConfig) -> None:
    own_ports = {port for _, port in _listeners(running)}
    for address, port in sorted(_listeners(wanted) - _listeners(running)):
        code = bind_error(address, 0 if port in own_ports else port, socket.SOCK_STREAM)
        if code in (errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EACCES):
            raise NodeError(
                f"it cannot listen on the newly configured {host_port(address, port)}: {os.strerror(code)}"
            )


def _check_log(file: str) -> None:
    path = Path(file).absolute()
    existing = next(item for item in (path, *path.parents) if os.path.exists(item))
    if file and not os.access(existing, os.W_OK):
        raise NodeError(f"the log cannot be written to {file}")

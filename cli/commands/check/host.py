"""Host checks that need no agent: limits, clock, disk, ports, certificates and connectivity to the servers."""

import ctypes
import datetime
import errno
import os
import resource
import shutil
import socket
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

lazy from cryptography import x509
lazy from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
lazy from cryptography.x509 import Certificate

from cli.commands.check.finding import FAILED, OK, SKIPPED, WARNING, Finding, pluralize
from cli.local.cluster.ports import node_ports, owner_of
from node.config.settings import ClusterConfig, NodeConfig
from node.host.free_ports import bind_error, socket_types
from raftstate.model.values.address import host_port
lazy from node.errors import PkiError
lazy from node.security.tls.contexts import TlsFiles, require_private_file
lazy from node.security.tls.expiry import datacenter_error
lazy from node.security.tls.https import https_key_pair

OPEN_FILES_MIN = 65_536
"""The limit that the package's systemd units set."""
FREE_BYTES_MIN = 500 << 20
FREE_BYTES_RECOMMENDED = 5 << 30
FSYNC_SAMPLES = 9
FSYNC_WARNING_MS = 30.0
"""Each Raft write waits for one sync on a majority of the servers."""
CONNECT_TIMEOUT_S = 3.0
EXPIRY_WARNING = datetime.timedelta(days=30)
"""The same threshold at which an agent warns about its own certificate."""
_TIMEX_BYTES = 256
"""Larger than ``struct timex`` on any system. Its first field, ``modes``, is 0, so adjtimex(2) changes nothing."""
_TIME_ERROR = 5


def open_files(agent_limit: int | None) -> Finding:
    """Check the agent's open file limit. If ``agent_limit`` is None, check this process's hard limit instead."""
    subject = "a process started here" if agent_limit is None else "the agent"
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1] if agent_limit is None else agent_limit
    if limit == resource.RLIM_INFINITY or limit >= OPEN_FILES_MIN:
        return Finding("files", OK, f"{subject} may open enough files and connections")
    return Finding(
        "files",
        WARNING,
        f"{subject} may open {limit} files and connections; {OPEN_FILES_MIN} is recommended",
        f"raise the limit: LimitNOFILE={OPEN_FILES_MIN} in the systemd unit, or ulimit -Hn {OPEN_FILES_MIN} as root",
    )


def clock() -> Finding:
    """Check whether NTP synchronises the kernel's clock (adjtimex(2))."""
    try:
        state = ctypes.CDLL(None, use_errno=True).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    except OSError, AttributeError:
        state = -1
    return clock_finding(state)


def clock_finding(state: int) -> Finding:
    """Return the finding for a result of adjtimex(2)."""
    if state < 0:
        return Finding("clock", SKIPPED, "this system does not report whether its clock is synchronised")
    if state == _TIME_ERROR:
        return Finding(
            "clock",
            WARNING,
            "this host's clock is not synchronised; a skew of 5 minutes or more causes certificates to be rejected",
            "run an NTP client, such as chrony or systemd-timesyncd; in a container, on its host",
        )
    return Finding("clock", OK, "this host's clock is synchronised")


def disk(directory: Path, *, is_server: bool) -> Finding:
    """Check a node's data disk: free space and, on a server, fsync latency."""
    existing_dir = next(item for item in (directory, *directory.absolute().parents) if os.path.exists(item))
    free_bytes = shutil.disk_usage(existing_dir).free
    if free_bytes < FREE_BYTES_RECOMMENDED:
        status = FAILED if free_bytes < FREE_BYTES_MIN else WARNING
        text = f"{free_bytes >> 20} MiB are free for {directory}; a server stops when its disk is full"
        return Finding("disk", status, text, "free up disk space, or set another data_dir")
    summary = f"{free_bytes >> 30} GiB are free for {directory}"
    if not is_server:
        return Finding("disk", OK, summary)
    try:
        latency_ms = _sync_ms(existing_dir)
    except OSError as error:
        return Finding("disk", OK, f"{summary}; this user cannot write to it: {error.strerror}")
    if latency_ms > FSYNC_WARNING_MS:
        text = f"an fsync in {existing_dir} takes {latency_ms:.0f} ms, and every Raft write waits for one"
        return Finding("disk", WARNING, text, "put data_dir on a local SSD")
    return Finding("disk", OK, f"{summary}, and an fsync takes {latency_ms:.1f} ms")


def _sync_ms(directory: Path) -> float:
    """Return the median time of a small write plus fsync, like those of the journal. Raises OSError."""
    latencies = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(FSYNC_SAMPLES):
            started_at = time.perf_counter()
            file.write(bytes(4096))
            os.fdatasync(file.fileno())
            latencies.append((time.perf_counter() - started_at) * 1000)
    return statistics.median(latencies)


def ports(node: NodeConfig) -> Iterator[Finding]:
    """Check that the ports of a stopped node are free."""
    required_ports = list(node_ports(node))
    problems = 0
    for address, port, udp in required_ports:
        for kind in socket_types(udp=udp):
            if (code := bind_error(address, port, kind)) == 0:
                continue
            problems += 1
            where = host_port(address, port) + ("/udp" if kind == socket.SOCK_DGRAM else "")
            yield _bind_failure(where, port, node.name, code)
    if not problems:
        yield Finding(
            "ports", OK, f"the ports of {node.name} are free: {', '.join(str(port) for _, port, _ in required_ports)}"
        )


def _bind_failure(where: str, port: int, node: str, code: int) -> Finding:
    text = f"cannot listen on {where} of {node}: {os.strerror(code)}"
    hint = "choose another port"
    if code == errno.EADDRNOTAVAIL:
        text = f"{where} of {node} is not an address of this host"
        hint = "select this host's node with -node, or correct its addresses in cluster.toml"
    elif code == errno.EADDRINUSE:
        text = f"{where} of {node} is in use{owner_of(port)}"
        hint = "stop that process, or give the node another port"
    return Finding("ports", FAILED, text, hint)


def servers(
    endpoints: Sequence[tuple[str, str, int]], *, may_be_down: bool, timeout_s: float = CONNECT_TIMEOUT_S
) -> Iterator[Finding]:
    """Check that this host can reach the servers, given as (name, address, port).

    With ``may_be_down`` (before installation), a refused connection counts as reachable.
    """
    with ThreadPoolExecutor(max(1, min(16, len(endpoints)))) as pool:
        outcomes = list(pool.map(lambda item: dial(item[1], item[2], timeout_s), endpoints))
    reachable_servers = []
    for (name, address, port), problem in zip(endpoints, outcomes, strict=True):
        where = f"{name} at {host_port(address, port)}"
        if not problem or (may_be_down and problem == errno.ECONNREFUSED):
            reachable_servers.append(name + (" (not running yet)" if problem else ""))
            continue
        is_refused = problem == errno.ECONNREFUSED
        yield Finding(
            "servers",
            FAILED,
            f"this host cannot reach {where}: {os.strerror(problem)}",
            f"start the agent of {name}, or see its log"
            if is_refused
            else f"if its host is up, open TCP port {port} from this host to {name}",
        )
    if reachable_servers:
        yield Finding("servers", OK, f"this host can reach {', '.join(reachable_servers)}")


def dial(address: str, port: int, timeout_s: float) -> int:
    """Return the errno of a connection attempt, or 0 on success."""
    try:
        socket.create_connection((address, port), timeout_s).close()
    except TimeoutError:
        return errno.ETIMEDOUT
    except OSError as error:
        return error.errno if error.errno and error.errno > 0 else errno.EHOSTUNREACH
    return 0


def certificates(config: ClusterConfig, node: NodeConfig, now: datetime.datetime) -> Finding:
    """Check a node's certificate file."""
    files = TlsFiles(config.tls_dir)
    create_command = f"lictor tls cert create -node {node.name} -role {node.role} -dc {config.datacenter}"
    try:
        certificate = x509.load_pem_x509_certificate(files.cert(node.name).read_bytes())
        ca = x509.load_pem_x509_certificate(files.ca.read_bytes())
        require_private_file(files.key(node.name))
        certificate.verify_directly_issued_by(ca)
    except FileNotFoundError as error:
        text = f"{node.name} has no certificate yet: {error.filename} is missing"
        return Finding(
            "certificate",
            WARNING,
            text,
            f"join with a token, or run this on the host that has ca-key.pem: {create_command}",
        )
    except OSError as error:
        return Finding(
            "certificate", SKIPPED, f"{error.filename} cannot be read: {error.strerror}", "run this as root"
        )
    except PkiError as error:
        return Finding("certificate", FAILED, str(error))
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        text = f"{files.cert(node.name)} cannot be verified with {files.ca}: {error or type(error).__name__}"
        return Finding("certificate", FAILED, text, create_command)
    renew = (
        "check the clock. A running agent renews it, and lictor status shows why it cannot. If you issue "
        f"certificates yourself: {create_command}"
    )
    validity = _validity(certificate, "certificate", f"the certificate of {node.name}", renew, now)
    if validity.status != FAILED and (mismatch := datacenter_error(files, node.name, config.datacenter)):
        return Finding("certificate", WARNING, mismatch.cause, mismatch.remedy)
    return validity


def https_certificate(node: NodeConfig, now: datetime.datetime) -> Finding:
    """Check the certificate and key of a node's HTTPS API."""
    cert_file, key_file = node.https_files
    if os.path.exists(key_file) and not os.access(key_file, os.R_OK):
        return Finding("HTTPS", SKIPPED, f"{key_file} cannot be read", "run this as root")
    try:
        certificate = x509.load_pem_x509_certificate(https_key_pair(node).certificate)
    except PkiError as error:
        return Finding("HTTPS", FAILED, str(error))
    except (ValueError, x509.InvalidVersion) as error:
        return Finding("HTTPS", FAILED, f"{cert_file} is damaged ({error})", "replace it, then: lictor reload")
    advice = "see the agent's log" if node.renews_https_certificate else "renew it, then: lictor reload"
    return _validity(certificate, "HTTPS", cert_file, advice, now)


def _validity(certificate: Certificate, name: str, what: str, renew: str, now: datetime.datetime) -> Finding:
    remaining = certificate.not_valid_after_utc - now
    if certificate.not_valid_before_utc > now:
        return Finding(name, FAILED, f"{what} is not valid yet", "set this host's clock")
    if remaining < datetime.timedelta(0):
        return Finding(name, FAILED, f"{what} has expired", renew)
    text = f"{what} is valid until {certificate.not_valid_after_utc:%Y-%m-%d}"
    expires_soon = remaining < EXPIRY_WARNING
    return Finding(name, WARNING if expires_soon else OK, text, renew if expires_soon else "")


def cluster_file(config: ClusterConfig) -> Iterable[Finding]:
    """Check a valid ``cluster.toml`` as a whole."""
    count = len(config.servers())
    others = len(config.nodes) - count
    text = f"{config.path.name} is valid: {pluralize(count, 'server')}, {pluralize(others, 'other node')}"
    if count in (1, 2):
        yield Finding(
            "configuration", WARNING, f"{text}; the cluster cannot tolerate a server failure", "run three servers"
        )
    else:
        yield Finding("configuration", OK, text)

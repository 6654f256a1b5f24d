"""The namespaces of ``-transparent``: creating them, starting the app in them, and ending what runs in them."""

import errno
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from proxy.net.proc import process_ids
from proxy.transparent import linux, network, resolver_files, user_namespace
from proxy.transparent.errors import NamespaceError

ALTERNATIVE = "Without user namespaces, use lictor connect redirect-traffic (needs root), or declare upstreams"
KILL_TIMEOUT_S = 5.0
_KINDS = {"user": os.CLONE_NEWUSER, "net": os.CLONE_NEWNET, "mnt": os.CLONE_NEWNS}


def create(pass_tcp: tuple[int, ...], address: str) -> network.Intercepted:
    """Move this process into new user, network and mount namespaces, and configure them. Raises UserFacingError."""
    if os.path.realpath("/proc/self") != f"/proc/{os.getpid()}":  # processes are later found and killed through it
        raise NamespaceError("-transparent needs /proc to be mounted for the sidecar's PID namespace")
    ipv6 = network.has_ipv6_route()
    host_v4 = network.ipv4_addresses()
    host_v6 = network.ipv6_addresses()
    advertised = network.advertised_addresses(address)
    own = [*network.own_addresses(host_v4 + host_v6, address), *advertised]
    try:
        user_namespace.create()
        os.unshare(os.CLONE_NEWNET | os.CLONE_NEWNS)
    except OSError as error:
        raise NamespaceError(f"cannot create a user namespace: {why_forbidden(error)}. {ALTERNATIVE}") from None
    try:
        network.enable_loopback()
        intercepted = network.intercept_private(pass_tcp, own)
        network.add_advertised(advertised)
        network.add_routes(ipv6=ipv6)
        network.add_ipv6_addresses(host_v6)
        network.allow_low_ports()
        resolver_files.install()
    except OSError as error:
        raise NamespaceError(
            f"cannot configure the app's namespaces: {why_forbidden(error)}. {ALTERNATIVE}"
        ) from None
    return intercepted


def why_forbidden(error: OSError, sysctls: Path = Path("/proc/sys")) -> str:
    """Return the likely cause of an error while creating namespaces, with its remedy."""

    def setting(name: str) -> str:
        with suppress(OSError):
            return (sysctls / name.replace(".", "/")).read_text().strip()
        return ""

    if error.errno == errno.ENOSPC:
        return "a limit is 0 or reached; raise the sysctls user.max_user_namespaces and user.max_net_namespaces"
    if error.errno not in (errno.EPERM, errno.EACCES):
        return error.strerror or str(error)
    if setting("kernel.unprivileged_userns_clone") == "0":
        return "this system forbids them; set the sysctl kernel.unprivileged_userns_clone to 1"
    if setting("kernel.apparmor_restrict_unprivileged_userns") == "1":
        return "AppArmor restricts them; load Lictor's profile (docs/tasks/transparent-proxy.md)"
    return "it is not permitted, probably by a container's seccomp profile, a chroot or systemd's RestrictNamespaces"


class PrivateNamespaces:
    """A handle on the namespaces of a keeper process. They exist for as long as it is open."""

    def __init__(self, pid: int) -> None:
        """Raises OSError."""
        self._descriptors = {name: os.open(f"/proc/{pid}/ns/{name}", os.O_RDONLY) for name in _KINDS}
        self._links = {name: os.readlink(f"/proc/{pid}/ns/{name}") for name in _KINDS}

    def enter(self) -> None:
        """Move this process into the namespaces, and limit the next program's capabilities. Raises OSError."""
        directory = os.getcwd()
        capabilities = user_namespace.app_capabilities()
        for name, kind in _KINDS.items():
            os.setns(self._descriptors[name], kind)
        with suppress(OSError):  # as with sudo -u, the user may be unable to access it
            os.chdir(directory)
        linux.drop_capabilities_on_exec(keep=capabilities)

    def enter_as_app(self) -> None:
        """Like :meth:`enter`, for a process that must end with its parent. Call between fork and exec."""
        self.enter()
        linux.die_with_parent()

    def kill_processes(self) -> None:
        """Kill all other processes in the namespaces, including daemons that the app has left behind."""
        deadline = time.monotonic() + KILL_TIMEOUT_S
        zombies: set[int] = set()  # they keep their user namespace until they are reaped
        while time.monotonic() < deadline and (pids := self._processes()):
            for pid in pids:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.01)
            if zombies.issuperset(pids):
                return
            zombies = {pid for pid in pids if not os.path.exists(f"/proc/{pid}/ns/net")}

    def _processes(self) -> list[int]:
        return [pid for pid in process_ids() if pid != os.getpid() and self._contains(pid)]

    def _contains(self, pid: int) -> bool:
        try:
            return any(os.readlink(f"/proc/{pid}/ns/{name}") == link for name, link in self._links.items())
        except OSError:  # it has exited, or belongs to another user
            return False

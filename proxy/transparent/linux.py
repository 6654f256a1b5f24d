"""The Linux system calls for namespaces and capabilities that Python does not wrap. All raise OSError."""

import ctypes
import errno
import fcntl
import os
import signal

MS_BIND = 0x1000
_MNT_DETACH = 2
_NS_GET_USERNS = 0xB701
_NS_GET_NSTYPE = 0xB703
_PR_SET_PDEATHSIG = 1
_PR_CAPBSET_DROP = 24
_PR_SET_CHILD_SUBREAPER = 36
_PR_SET_NO_NEW_PRIVS = 38
_PR_CAP_AMBIENT = 47
_PR_CAP_AMBIENT_RAISE = 2
_CAP_NET_ADMIN = 12
_CAPABILITY_VERSION_3 = 0x20080522

_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))


def _prctl(option: int, first: int, second: int = 0) -> None:
    _check(_libc.prctl(option, *map(ctypes.c_ulong, (first, second, 0, 0))))


def is_network_namespace(descriptor: int) -> bool:
    """Return whether an open file is a network namespace."""
    try:
        return fcntl.ioctl(descriptor, _NS_GET_NSTYPE) == os.CLONE_NEWNET
    except OSError:
        return False


def owning_user_namespace(descriptor: int) -> int:
    """Open the user namespace that owns a namespace."""
    return fcntl.ioctl(descriptor, _NS_GET_USERNS)


def mount(source: str, target: str, filesystem: str = "", flags: int = 0, options: str = "") -> None:
    """See mount(2)."""
    paths = os.fsencode(source), os.fsencode(target)
    _check(_libc.mount(*paths, filesystem.encode(), ctypes.c_ulong(flags), options.encode()))


def unmount(target: str) -> None:
    """Detach a mount. Bind mounts of its files stay valid."""
    _check(_libc.umount2(os.fsencode(target), _MNT_DETACH))


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent exits. Entering a user namespace may reset this."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def become_subreaper() -> None:
    """Make this process the parent of each descendant whose own parent exits."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def pass_on_net_admin() -> None:
    """Let child processes inherit CAP_NET_ADMIN, whatever their user ID."""
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    sets = (ctypes.c_uint32 * 6)()  # effective, permitted and inheritable: the low words, then the high ones
    _check(_libc.capget(header, sets))
    sets[2] |= 1 << _CAP_NET_ADMIN
    _check(_libc.capset(header, sets))
    _prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, _CAP_NET_ADMIN)


def effective_capabilities() -> frozenset[int]:
    """Return the numbers of this process's capabilities, up to 31."""
    sets = (ctypes.c_uint32 * 6)()
    _check(_libc.capget((ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), sets))
    return frozenset(number for number in range(32) if sets[0] >> number & 1)


def drop_capabilities_on_exec(keep: frozenset[int]) -> None:
    """Ensure that the next program cannot have or gain capabilities, except ``keep`` if its user ID is 0."""
    for capability in sorted(set(range(64)) - keep):
        try:
            _prctl(_PR_CAPBSET_DROP, capability)
        except OSError as error:
            if error.errno != errno.EINVAL:  # EINVAL: past the last capability
                raise
            break
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)

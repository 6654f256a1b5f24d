"""The app's user namespace: which IDs exist in it, and which capabilities the app has.

If a user other than root starts the app, the files of other users appear to belong to ``nobody``.
"""

import os
from contextlib import suppress
from pathlib import Path

from proxy.transparent import linux

_CHOWN = 0
_DAC_OVERRIDE = 1
_FOWNER = 3
_FSETID = 4
_KILL = 5
_SETGID = 6
_SETUID = 7
_SETPCAP = 8
_NET_BIND_SERVICE = 10
_SYS_CHROOT = 18
_SWITCH_USER = frozenset({_SETGID, _SETUID})
_ROOT_KEEPS = _SWITCH_USER | {
    _CHOWN,
    _DAC_OVERRIDE,
    _FOWNER,
    _FSETID,
    _KILL,
    _SETPCAP,
    _NET_BIND_SERVICE,
    _SYS_CHROOT,
}
"""A subset of what Docker grants. None of them can change the network or the mounts, or inspect the keeper."""


def app_capabilities() -> frozenset[int]:
    """Return the capabilities of an app that this process starts: none, unless it is root and may switch users."""
    own = linux.effective_capabilities()
    return _ROOT_KEEPS & own if os.geteuid() == 0 and own >= _SWITCH_USER else frozenset()


def create() -> None:
    """Move this process into a new user namespace, with all IDs for root and its own for others. Raises OSError."""
    uid = os.geteuid()
    gid = os.getegid()
    if app_capabilities():
        _unshare_with_all_ids()
    else:
        os.unshare(os.CLONE_NEWUSER)
    if not Path("/proc/self/gid_map").read_text():
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
    if not Path("/proc/self/uid_map").read_text():
        Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")


def _unshare_with_all_ids() -> None:
    """Only a process outside the namespace may map more than one ID, so a child stays there."""
    pid = os.getpid()
    (unshared, notify) = os.pipe()
    if (child := os.fork()) == 0:
        try:
            os.close(notify)
            os.read(unshared, 1)
            for name in ("uid_map", "gid_map"):
                ranges = map(str.split, Path("/proc/self", name).read_text().splitlines())
                identity = "".join(f"{first} {first} {count}\n" for first, _, count in ranges)
                Path(f"/proc/{pid}", name).write_text(identity)
        finally:
            os._exit(0)
    try:
        os.unshare(os.CLONE_NEWUSER)
    finally:
        os.close(unshared)
        os.close(notify)
        with suppress(ChildProcessError):  # SIGCHLD is ignored
            os.waitpid(child, 0)

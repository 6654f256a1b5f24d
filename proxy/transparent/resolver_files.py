"""Makes the sidecar the app's only resolver, by mounts in a private mount namespace."""

import os
import tempfile
from pathlib import Path

from proxy.transparent import linux

RESOLV_CONF = "/etc/resolv.conf"
RESOLVER_DAEMONS = ("/var/run/nscd", "/run/nscd", "/run/systemd/resolve")
"""glibc asks nscd and systemd-resolved through Unix sockets in these directories, and would ignore resolv.conf."""


def private_resolv_conf(original: str) -> str:
    """Return a resolv.conf with the sidecar as its name server, and the search list and options of ``original``."""
    kept = [line for line in original.splitlines() if line.split()[:1] in (["search"], ["domain"], ["options"])]
    return "\n".join(["nameserver 127.0.0.1", *kept, ""])


def install() -> None:
    """Replace resolv.conf and hide the resolver daemons in this process's mount namespace. Raises OSError."""
    target = Path(os.path.realpath(RESOLV_CONF))
    existed = target.is_file()
    text = private_resolv_conf(target.read_text(errors="replace") if existed else "")
    for directory in {os.path.realpath(path) for path in RESOLVER_DAEMONS if os.path.isdir(path)}:
        linux.mount("tmpfs", directory, "tmpfs", options="size=64k,mode=755")
    if not existed:
        return  # without the file, resolvers use 127.0.0.1
    if not target.exists():  # it was a link into one of the hidden directories
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text)
        target.chmod(0o644)  # whatever the umask: the app may switch users
        return
    # The file lives on a tmpfs that is mounted only for a moment, so that nothing is written to the host's disks.
    scratch = tempfile.gettempdir()
    linux.mount("tmpfs", scratch, "tmpfs", options="size=64k")
    Path(scratch, "resolv.conf").write_text(text)
    Path(scratch, "resolv.conf").chmod(0o644)
    linux.mount(f"{scratch}/resolv.conf", str(target), flags=linux.MS_BIND)
    linux.unmount(scratch)

"""Finds the private namespaces on this host, by the command lines of their keepers."""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from proxy.net.proc import process_ids, process_status, process_strings
from proxy.transparent.errors import NamespaceError
from proxy.transparent.settings import NamespaceSettings

KEEPER_MODULE = "proxy.transparent.keeper"


@dataclass(frozen=True)
class RunningApp:
    """An instance that runs under ``lictor connect -transparent``. Any user can claim any name."""

    service: str
    service_id: str
    keeper_pid: int
    sidecar_pid: int
    uid: int
    gid: int
    groups: tuple[int, ...]


def running_apps() -> Iterator[RunningApp]:
    """Yield the instances of all users."""
    for pid in process_ids():
        with suppress(OSError, ValueError, TypeError):  # it has exited, or only looks like a keeper
            match process_strings(pid, "cmdline"):
                case [_, _, "-m", module, _, settings, service, service_id, ""] if module == KEEPER_MODULE:
                    if not NamespaceSettings(**json.loads(settings)).is_private:
                        continue
                    status = process_status(pid)
                    parent, uid, gid = (int(status[key][0]) for key in ("PPid", "Uid", "Gid"))
                    groups = tuple(map(int, status["Groups"]))
                    yield RunningApp(service, service_id, pid, parent, uid, gid, groups)


def select(apps: Sequence[RunningApp], name: str, uid: int, sidecar_pid: int = 0) -> RunningApp:
    """Return the one instance with this ID or service name that a user may enter. Raises UserFacingError."""
    named = [app for app in apps if name == app.service_id or name.lower() == app.service.lower()]
    named = [app for app in named if sidecar_pid in (0, app.sidecar_pid)]
    if not named:
        others = ", ".join(sorted({repr(app.service_id) for app in apps if uid in (0, app.uid)}))
        wanted = f"{name!r} with -pid {sidecar_pid}" if sidecar_pid else repr(name)
        alternatives = f"; these do: {others}" if others else ""
        raise NamespaceError(
            f"no instance of {wanted} runs on this host under lictor connect -transparent{alternatives}. For a "
            "container, use its engine's exec command"
        )
    allowed = [app for app in named if uid in (0, app.uid)]
    if not allowed:
        raise NamespaceError(f"{name} belongs to user {named[0].uid}: run lictor exec as that user, or as root")
    if len(allowed) > 1:
        listed = sorted(
            f"{app.service_id!r} of {app.service!r} (user {app.uid}, -pid {app.sidecar_pid})" for app in allowed
        )
        raise NamespaceError(
            f"{name} matches several instances on this host; select one with -pid: {', '.join(listed)}"
        )
    return allowed[0]

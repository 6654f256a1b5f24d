"""``MutualTLSMode`` of ``service-defaults`` and ``proxy-defaults``. Pure."""

from collections.abc import Mapping
from typing import Any

from raftstate.entries.schema import Problems
from raftstate.model.proxy.permissive import PERMISSIVE, STRICT

Entry = Mapping[str, Any]
_MESH = ("mesh", "mesh")


def tls_mode_problems(mode: str) -> Problems:
    """Reject an unknown mode."""
    if mode not in ("", STRICT, PERMISSIVE):
        yield "MutualTLSMode", f"{mode[:80]!r} is not one of {STRICT}, {PERMISSIVE}"


def is_permissive(*entries: Entry | None) -> bool:
    """Whether the first of the entries that sets a mode makes it permissive."""
    return (
        next((entry["MutualTLSMode"] for entry in entries if entry and entry.get("MutualTLSMode")), "") == PERMISSIVE
    )


def permissive_problem(
    changes: Mapping[tuple[str, str], Entry | None], entries: Mapping[tuple[str, str], Entry]
) -> str:
    """Return why the changes may not turn permissive mode on; empty if they may. None deletes an entry.

    As in Consul, an entry that is already permissive may stay so after the ``mesh`` entry stops allowing it.
    """
    if (changes.get(_MESH, entries.get(_MESH)) or {}).get("AllowEnablingPermissiveMutualTLS"):
        return ""
    for (kind, name), entry in changes.items():
        if is_permissive(entry) and not is_permissive(entries.get((kind, name))):
            return (
                f"{kind} {name!r}: cannot set MutualTLSMode=permissive because "
                "AllowEnablingPermissiveMutualTLS=false in the mesh config entry. Set it to true first"
            )
    return ""

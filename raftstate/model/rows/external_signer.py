"""Who signs the mesh's root, and the warning of the command and of the server when a restore changes that."""

from typing import NamedTuple

_BY_HAND = "run `lictor ca csr`, have the request signed, and run `lictor ca install FILE`"
_BY_VAULT = "run `lictor ca set-config -config-file FILE`"


class ExternalSigner(NamedTuple):
    """The external CA of one state."""

    provider: str
    anchor: str
    """The last certificate of the active root's external chain; empty if it has none."""


def external_signer(provider: str, chain: str) -> ExternalSigner:
    """Return the external CA of a state whose active root has this external chain."""
    return ExternalSigner(provider, chain.rpartition("-----BEGIN")[2].strip())


def restore_warning(before: ExternalSigner, after: ExternalSigner) -> str:
    """Return what a restore has done to the external CA and how to undo it; empty if nothing is lost."""
    if not before.provider or (before.provider == after.provider and before.anchor in ("", after.anchor)):
        return ""
    remedy = _BY_HAND
    if before.provider == "vault":
        remedy = _BY_VAULT + (
            "" if after.provider else ". If the servers' configuration names Vault, see `lictor status` first"
        )
    elif before.provider != "manual":
        remedy = f"{_BY_VAULT} for Vault; for another CA, {_BY_HAND}"
    elif after.provider == "vault":
        remedy = f"run `lictor ca uninstall`, then {remedy}"
    return (
        "the restore has removed or replaced the external CA, so clients that trust only that CA may reject the "
        f"mesh. To bring it back, {remedy}"
    )

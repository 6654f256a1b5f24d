"""The warning of ``lictor snapshot restore`` about an external CA that the snapshot lacks."""

from cli.api.client import Api
from cli.errors import UserFacingError
from raftstate.model.rows.certificates import CARoot, ExternalCaState
from raftstate.model.rows.external_signer import external_signer, restore_warning


def external_ca_warning(api: Api, saved: list[CARoot | ExternalCaState]) -> str:
    """Return the warning for after the restore, or nothing. Call this before the restore."""
    provider = next((row.provider for row in saved if isinstance(row, ExternalCaState)), "")
    chain = next((row.external_chain for row in saved if isinstance(row, CARoot) and row.active), "")
    after = external_signer(provider, chain)
    try:
        chain = next(
            (row.get("ExternalChain") or "" for row in api.ca.roots().fetch().get("Roots") or () if row["Active"]), ""
        )
    except UserFacingError:
        return ""  # a new cluster has no CA yet
    try:
        provider = api.ca.external().fetch().get("Provider", "")
    except UserFacingError:  # it needs operator:read, which a restore does not
        provider = (provider or "unknown") if chain else ""
    return restore_warning(external_signer(provider, chain), after)

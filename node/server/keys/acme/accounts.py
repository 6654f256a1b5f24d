"""Selects the ACME account for an entry: there is one for each directory and external key ID. Pure."""

from collections.abc import Iterable

from raftstate.entries.kinds.acme_certificate import AcmeEntry
from raftstate.model.rows.acme import AcmeAccount


def account_id(spec: AcmeEntry, email: str = "") -> str:
    """Return the ID of an entry's account. IDs from release 0.3.0 include the email address."""
    external_key_id = spec.external_account.key_id if spec.external_account is not None else ""
    return " ".join(filter(None, (spec.url, email, external_key_id)))


def account_for(spec: AcmeEntry, accounts: Iterable[AcmeAccount]) -> AcmeAccount | None:
    """Return the stored account for an entry; None if there is none.

    Release 0.3.0 stored one account per email address. An external account binding may be single-use, so the oldest
    account, which used it, is chosen. Without a binding, an entry keeps its previous account, because CAA records may
    name it.
    """
    candidates = [
        account for account in accounts if account.id in (account_id(spec), account_id(spec, _email_in(account.id)))
    ]
    preferred_id = account_id(spec, spec.email) if spec.external_account is None else ""
    return min(candidates, key=lambda item: (item.id != preferred_id, item.create_index), default=None)


def _email_in(id: str) -> str:
    return next((part for part in id.split(" ")[1:] if "@" in part), "")

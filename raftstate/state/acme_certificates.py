"""Commands and queries for ACME certificates and accounts. Only servers write them and read their keys."""

from msgspec.structs import replace

from raftstate.model.rows.acme import AcmeAccount, AcmeCertificate
from raftstate.state.commands import DeleteAcmeCertificate, SetAcmeAccount, SetAcmeCertificate
from raftstate.state.names import require_name
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Table, in_order

CERTIFICATES = ("public-certificates",)
"""The watch key that every certificate change triggers."""
ID_MAX = 4096


class AcmeCertificates(Table[str, AcmeCertificate]):
    """Certificates by the name of their entry."""

    name, row_type, keyed_by, since_level = "public-certificates", AcmeCertificate, "name", 1


class AcmeAccounts(Table[str, AcmeAccount]):
    """Accounts by ID."""

    name, row_type, since_level = "acme-accounts", AcmeAccount, 1


def put(step: Step, command: SetAcmeCertificate) -> bool:
    """Write a certificate."""
    require_name(command.certificate.name, "certificate name")
    step.put(step.store.of(AcmeCertificates), command.certificate, CERTIFICATES)
    return True


def delete(step: Step, command: DeleteAcmeCertificate) -> bool:
    """Delete a certificate."""
    return step.remove(step.store.of(AcmeCertificates), command.name, CERTIFICATES)


def put_account(step: Step, command: SetAcmeAccount) -> bool:
    """Write an account."""
    require_name(command.account.id, "account id", length_max=ID_MAX)
    step.put(step.store.of(AcmeAccounts), command.account, ("acme-accounts",))
    return True


def _without_key(row: AcmeCertificate) -> AcmeCertificate:
    return replace(row, sealed_key=b"")


def get(store: Store, name: str) -> ReadResult:
    """A certificate without its key, or None."""
    row = store.of(AcmeCertificates).rows.get(name)
    return store.result(_without_key(row) if row is not None else None, CERTIFICATES)


def list_all(store: Store) -> ReadResult:
    """All certificates without their keys, by name."""
    return store.result([*map(_without_key, in_order(store.of(AcmeCertificates).rows))], CERTIFICATES)


def challenges(store: Store) -> ReadResult:
    """The pending challenges that gateways must serve, ordered by host."""
    rows = store.of(AcmeCertificates).rows.values()
    all_challenges = [challenge for row in rows for challenge in row.challenges]
    return store.result(sorted(all_challenges, key=lambda item: (item.host, item.token)), CERTIFICATES)

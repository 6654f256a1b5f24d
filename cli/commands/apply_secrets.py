"""Finds changed secrets for ``lictor apply``. The API never returns a secret, so the agent compares them."""

from __future__ import annotations

from collections.abc import Mapping

from cli.client import Api
from cli.commands.apply_rows import DesiredState, Row, body_of
from cli.errors import Rejected
from cli.output import note
from raftstate.chain.key_material import SECRET_FIELDS, field_of
from raftstate.chain.kinds.acme_certificate import ACME_CERTIFICATE


def changed_secrets(api: Api, wanted: DesiredState, held: list[Row]) -> Mapping[tuple[str, str], tuple[str, ...]]:
    """Return the paths of the secrets that differ from the stored ones, by the kind and name of their entry.

    An inline certificate's key is not compared, because it cannot change without the certificate.
    """
    kind = ACME_CERTIFICATE.name
    stored = {row.name for row in held if row.kind == kind}
    rows = [
        row
        for row in wanted.rows
        if row.kind == kind and row.name in stored and any(field_of(row.fields, at) for at in SECRET_FIELDS[kind])
    ]
    if not rows:
        return {}
    try:
        found = api.put("/v1/batch/secrets", [body_of(row) for row in rows]).json()
    except Rejected as error:
        if error.status not in (403, 404, 405):
            raise
        reason = "the token may not write them" if error.status == 403 else "the agent runs an older release"
        note(f"Warning: {kind} secrets were not compared with the stored ones, because {reason}")
        return {}
    return {(kind, row.name): tuple(paths) for row, paths in zip(rows, found, strict=True) if paths}

"""Finds changed secrets for ``lictor apply``. The API never returns a secret, so the agent compares them."""

from collections.abc import Mapping

from cli.api.client import Api
from cli.errors import Rejected
from cli.terminal.output import note
from node.api.desired_state.rows import DesiredState, Row, batch_operation
from raftstate.entries.key_material import SECRET_FIELDS, field_of


def changed_secrets(
    api: Api, desired: DesiredState, existing: list[Row]
) -> Mapping[tuple[str, str], tuple[str, ...]]:
    """Return the paths of the secrets that differ from the stored ones, by the kind and name of their entry.

    Raises Rejected for a key that does not match its certificate.
    """
    stored_keys = {(row.kind, row.name) for row in existing}
    changed_paths: dict[tuple[str, str], tuple[str, ...]] = {}
    for row in desired.rows:
        if (row.kind, row.name) not in stored_keys or not _has_secret(row):
            continue
        try:  # one entry per request, because all of them together may exceed the size limit of a batch
            [paths] = api.config.changed_secrets([batch_operation(row)])
        except Rejected as error:
            if error.status not in (403, 404, 405):
                raise
            reason = "the token may not write them" if error.status == 403 else "the agent lacks that endpoint"
            note(f"Warning: certificate secrets were not compared with the stored ones, because {reason}")
            break
        if paths:
            changed_paths[row.kind, row.name] = tuple(paths)
    return changed_paths


def _has_secret(row: Row) -> bool:
    return any(field_of(row.fields, path) for path in SECRET_FIELDS.get(row.kind, ()))

"""Reads the records that releases up to 0.13.0 have stored, with some kinds of change in later fields. Pure."""

from msgspec.structs import replace

from node.backend.protocol.history_rpcs import WriteRecord


def loaded(record: WriteRecord) -> WriteRecord:
    """Return a record with all its changes in ``changes``."""
    if not (record.newer_changes or record.changes_since_0_10):
        return record
    changes = [*record.changes_since_0_10, *record.newer_changes, *record.changes]
    return replace(record, changes=changes, newer_changes=(), changes_since_0_10=())

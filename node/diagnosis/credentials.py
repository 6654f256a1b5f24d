"""What ``lictor status`` reports about certificates, private keys and JWT providers. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from node.traffic.older import Entries
from raftstate.chain.key_material import certificate_fields
from raftstate.chain.references import references_of_entry
from raftstate.model.exposed_key import ExposedKey

Advice = tuple[str, str]
"""(what is wrong, what to do)"""
_IN_BACKUPS = "was stored unencrypted, so older backups, exports and Raft logs still contain it"


def exposed_keys(exposed: Sequence[ExposedKey], entries: Entries) -> Iterator[Advice]:
    """Yield advice for each private key that was stored in plain text and has not been replaced."""
    for item in exposed:
        if not item.public_keys:
            yield (
                f"a private key in {item.kind} {item.name!r} {_IN_BACKUPS}",
                f"replace the key wherever it is used; this warning ends with the next change to the {item.kind}",
            )
    public_keys = {key for item in exposed for key in item.public_keys}
    if not public_keys:
        return
    from node.tls import fingerprints  # imports `cryptography`, which client agents do not otherwise need

    for (kind, name), entry in sorted(entries.items()):
        texts = "\n".join(text for _, text in certificate_fields(kind, entry))
        if public_keys.intersection(fingerprints.certificate_fingerprints(texts)):
            yield (
                f"the private key of a certificate in {kind} {name!r} {_IN_BACKUPS}",
                "replace the key: write the entry with a certificate for a new key, and revoke the old certificate",
            )


def missing_references(entries: Entries) -> Iterator[Advice]:
    """Yield advice for each certificate or JWT provider that an entry refers to and that does not exist."""
    for (kind, name), entry in sorted(entries.items()):
        for missing_kind, missing in sorted(set(references_of_entry(kind, entry)) - entries.keys()):
            yield (
                f"{kind} {name!r} refers to {missing_kind} {missing!r}, which does not exist",
                "create it with lictor config write, or remove the reference",
            )

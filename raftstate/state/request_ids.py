"""Tells the retry of a write from another write that reuses its request ID.

A retry usually has the same command. But some commands contain values that are chosen per attempt: a generated
secret, an expiration time, or an index that was just read. Their proposer appends a digest of the client's request
to the ID, as ``ID#DIGEST``. An attempt is then a retry if it has either the command or the digest of the first one.
"""

from hashlib import blake2b

SEPARATOR = "#"
HASH_BYTES = 8
GENERATED = "~"
"""Begins an ID that a node has generated for its own retries, which take seconds. No client's ID contains it."""


def digest_of_request(content: bytes) -> str:
    """Return the digest of what a client asked for."""
    return blake2b(content, digest_size=HASH_BYTES).hexdigest()


def with_digest(request_id: str, digest: str) -> str:
    """Append a digest to a request ID, unless either is empty or the ID already has one."""
    return f"{request_id}{SEPARATOR}{digest}" if request_id and digest and SEPARATOR not in request_id else request_id


def split_digest(request_id: str) -> tuple[str, bytes]:
    """Return the ID alone, and its digest, which may be empty."""
    plain, _, digest = request_id.partition(SEPARATOR)
    return plain, digest.encode()


def is_retry(first: bytes, attempt: bytes) -> bool:
    """Compare the fingerprints of two attempts. Each is the hash of the command, followed by the digest, if any."""
    if not first or first[:HASH_BYTES] == attempt[:HASH_BYTES]:
        return True
    return len(first) > HASH_BYTES and first[HASH_BYTES:] == attempt[HASH_BYTES:]

"""The code that is mutated, and the tests that should notice."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]


class Core(NamedTuple):
    """Glob patterns, relative to the repository."""

    sources: tuple[str, ...]
    tests: tuple[str, ...]


_AUTHORIZING_FILTERS = ("dotted_headers", "key_wait", "methods", "request_normalization")
CORES = {
    "authorization": Core(
        ("proxy/authz/*.py",),
        (
            "tests/unit/proxy/authz",
            *(f"tests/unit/proxy/filters/test_{name}.py" for name in _AUTHORIZING_FILTERS),
            "tests/unit/proxy/admission",
            "tests/unit/proxy/test_port_intentions.py",
            "tests/property/test_authorized_request.py",
            "tests/property/test_authz_twin.py",
        ),
    ),
    "acls": Core(
        (
            "raftstate/acl/authorizer.py",
            "raftstate/acl/rules.py",
            "node/backend/acl/agent_calls.py",
            "node/backend/acl/catalog_sync.py",
            "node/backend/acl/commands.py",
            "node/backend/acl/permissions.py",
            "node/backend/acl/readable.py",
        ),
        (
            "tests/unit/node/api/http/acl",
            "tests/unit/node/backend/acl",
            "tests/property/test_acl_rules.py",
            "tests/property/test_access_hidden.py",
            "tests/security/test_access_decisions.py",
            "tests/security/test_acl_matrix.py",
            "tests/security/test_acl_writes.py",
            "tests/security/test_agent_calls.py",
            "tests/security/test_node_agents_rights.py",
            "tests/security/test_txn_get_tree.py",
            "tests/security/test_weaker_permissions.py",
        ),
    ),
    "sessions": Core(
        ("raftstate/state/sessions.py", "raftstate/state/kv.py"),
        ("tests/unit/raftstate/state",),
    ),
    "journal": Core(
        tuple(f"raftstate/storage/journal{part}.py" for part in ("", "_format", "_recovery", "_writer")),
        ("tests/unit/raftstate/storage/test_journal*.py", "tests/property/test_journal_crashes.py"),
    ),
    "canary": Core(("node/server/traffic/canary/*.py",), ("tests/unit/node/server/traffic/canary",)),
}


def expand(patterns: tuple[str, ...]) -> list[Path]:
    """Return the matching paths. Raises FileNotFoundError for a pattern without any."""
    paths = []
    for pattern in patterns:
        if not (matches := sorted(ROOT.glob(pattern))):
            raise FileNotFoundError(f"nothing matches {pattern}: update {__file__}")
        paths += matches
    return paths

"""The code that is mutated, and the tests that should notice."""

from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]


class Core(NamedTuple):
    """Glob patterns, relative to the repository."""

    sources: tuple[str, ...]
    tests: tuple[str, ...]


def _files(prefix: str, names: str) -> tuple[str, ...]:
    return tuple(f"{prefix}{name}.py" for name in names.split())


SAFETY_SUBJECTS = {
    "intentions": Core(
        (
            "proxy/authz/*.py",
            *_files("proxy/admission/", "authorizer calls denied_http"),
            *_files("proxy/filters/", "intentions key_wait request_normalization"),
            *_files("proxy/matching/", "header_lookup interpretations method_override path_interpretations patterns"),
            "proxy/matching/shortlist.py",
            *_files("node/api/envoy/", "applicable_intentions grants jwt permissions rbac request_view stored_text"),
            *_files("node/api/envoy/", "callers older_versions rejections remote_callers"),
            "raftstate/model/rows/intention.py",
        ),
        (
            "tests/unit/proxy/authz",
            "tests/unit/proxy/admission",
            *_files(
                "tests/unit/proxy/filters/test_",
                "dotted_headers key_wait methods request_normalization request_trailers",
            ),
            *_files("tests/unit/proxy/", "router/test_path_readings test_open_calls test_port_intentions"),
            "tests/unit/node/api/envoy",
            "tests/unit/raftstate/state/test_intentions.py",
            *_files("tests/unit/proxy/clusters/test_", "probe settings"),
            "tests/integration/proxy/test_denied_http.py",
            *_files("tests/e2e/authorization/test_", "http_sidecar permissions_change proxy_audit"),
            *_files("tests/e2e/sidecars/test_", "proxy_unlisted_ports sidecar_stop"),
            *_files("tests/property/test_", "authorized_request authz_twin regex_shortlist"),
        ),
    ),
    "acls": Core(
        (
            *_files("raftstate/acl/", "authorizer rules templates"),
            "raftstate/state/acl_grants.py",
            "node/backend/acl/*.py",
            *_files("node/api/http/", "acl/* reads/call_viewer requests/permit writes/write_permissions"),
            *_files("node/server/", "acl_management/acl_writes acl_management/batch_writes backend/token_check"),
            "node/server/acl_management/configured_tokens.py",
            "node/observability/history/selection.py",
            "node/processes/startup/servers_access.py",
            *_files("node/security/login/", "binding verify"),
            "node/multicluster/federation/access.py",
        ),
        (
            "tests/unit/node/api/http/acl",
            "tests/unit/node/api/http/test_hidden_from_diagnosis.py",
            "tests/unit/node/api/http/reads/test_call_viewer.py",
            "tests/unit/node/backend/acl",
            *_files("tests/unit/node/observability/history/test_", "plans records visibility"),
            "tests/unit/node/processes/startup/test_servers_access.py",
            "tests/unit/node/security/login",
            "tests/unit/node/server/acl_management",
            *_files("tests/unit/node/", "agent/test_sidecar_tokens server/backend/test_backend"),
            "tests/unit/raftstate/state/test_acl.py",
            *_files("tests/property/test_", "access_* acl_rules"),
            *_files("tests/security/test_", "access_decisions acl_* agent_calls federation_* node_agents_rights"),
            *_files("tests/security/test_", "*_permissions *_tokens txn_get_tree"),
        ),
    ),
    "certificates": Core(
        (
            *_files("proxy/identity/", "ca_progress contexts peer renewal resumption trust_domains"),
            *_files("proxy/", "clusters/external/tls listeners/mesh net/tls_client"),
            *_files("node/security/ca/", "issuers name_constraints paths policy"),
            *_files("node/security/tls/", "consul_certificates contexts validity"),
            "node/security/join_port/admission.py",
            *_files("node/server/hosts/", "expired_certificates expulsion host_admission"),
            "raftstate/model/values/identity.py",
        ),
        (
            "tests/unit/proxy/identity",
            "tests/unit/proxy/clusters/external",
            *_files("tests/unit/proxy/", "net/test_tls_client roles/test_terminating_gateway"),
            "tests/unit/node/security/ca",
            "tests/unit/node/security/join_port/test_admission.py",
            "tests/unit/node/security/tls",
            "tests/unit/node/server/hosts",
            *_files("tests/security/test_", "expired_certificates hosts node_ca_policy node_listener node_pki"),
            *_files("tests/security/test_", "proxy_tls session_renewal tls_resumption"),
            *_files("tests/e2e/sidecars/test_proxy_", "foreign_and_admin session_ends trust_domains"),
            "tests/e2e/sidecars/test_expired_peers.py",
        ),
    ),
    "raft": Core(
        ("raftstate/raft/*.py", *_files("raftstate/replica/", "driver membership pending_writes read_barriers")),
        (
            "tests/unit/raftstate/raft",
            "tests/unit/raftstate/replica",
            *_files("tests/simulation/test_", "exhaustive_search slow_clusters stalls"),
        ),
    ),
}
"""Whole files whose job is to decide or enforce. Code that stores the rules, or only calls a check, is left out."""
CORES = {
    **SAFETY_SUBJECTS,
    "safety": Core(
        tuple(pattern for core in SAFETY_SUBJECTS.values() for pattern in core.sources),
        tuple(pattern for core in SAFETY_SUBJECTS.values() for pattern in core.tests),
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

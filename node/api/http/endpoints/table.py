"""All endpoints of the API, in matching order."""

import importlib

from node.api.http.requests.context import Route

ENDPOINT_MODULES = (
    "status", "agent", "metrics", "monitor", "agent_services", "agent_checks", "agent_connect", "catalog", "health",
    "gateways", "intentions", "certificate_authority", "revocations", "operator", "kv", "session", "txn", "batch",
    "config", "event", "coordinate", "snapshot", "prepared_queries", "acl.policies", "acl.templated_policies",
    "acl.auth_methods", "acl.login", "replication", "acl.tokens", "node_certificates", "internal", "discovery",
    "mesh", "simulation", "diagnosis", "external", "acme", "federation", "ports", "sidecar_startup", "kubernetes",
    "open_calls", "settings", "virtual_addresses", "peering", "cluster_keys", "audit_log", "migration", "canary",
    "history.routes", "lineage", "liveness", "verdicts", "enforcement", "openapi", "unsupported",
)  # fmt: skip
"""The modules of this package that define ``routes``."""


def all_routes() -> list[Route]:
    """Return every route, including those of the web UI."""
    modules = (*(f"node.api.http.endpoints.{name}" for name in ENDPOINT_MODULES), "node.api.http.ui.files")
    return [route for module in modules for route in importlib.import_module(module).routes.table]

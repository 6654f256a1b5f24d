"""Reads Consul's default policies from its agent's ``DebugConfig``."""

from collections.abc import Mapping
from typing import Any

from cli.errors import Rejected, UserFacingError
from node.api.client.client import ApiClient
from raftstate.model.rows.acl import ANONYMOUS_ID


def acl_policy(config: Mapping[str, Any]) -> str:
    """Return the default policy of ACLs; empty if they are disabled."""
    return str(config.get("ACLResolverSettings", config)["ACLDefaultPolicy"]) if config["ACLsEnabled"] else ""


def intention_policy(config: Mapping[str, Any]) -> str:
    """Return the policy for calls that no intention covers."""
    return config.get("DefaultIntentionPolicy") or acl_policy(config) or "allow"


def loses_default_access(source: object, destination: ApiClient) -> bool:
    """Whether Consul's ACLs are known to allow what no rule covers, and Lictor's to deny it."""
    if not isinstance(source, ApiClient):
        return False
    try:
        if acl_policy(source.agent.info().fetch()["DebugConfig"]) != "allow":
            return False
        anonymous = destination.acl.tokens.by_id(ANONYMOUS_ID, {"expanded": "true"}).fetch()
    except UserFacingError, KeyError:  # the import itself reports errors
        return False
    return anonymous.get("AgentACLDefaultPolicy") == "deny"


def may_allow_by_default(source: object) -> bool:
    """Whether that policy is ``allow``, or is unknown, as it is for a snapshot or a token without ``agent:read``."""
    if not isinstance(source, ApiClient):
        return True
    try:
        return intention_policy(source.agent.info().fetch()["DebugConfig"]) == "allow"
    except Rejected, KeyError:
        return True

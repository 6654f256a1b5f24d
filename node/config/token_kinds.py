"""The kinds of ACL token that an operator can set for an agent."""

TOKEN_KINDS = ("default", "dns", "agent", "agent_recovery", "config_file_service_registration", "replication")
_OLD_NAMES = {
    "acl_token": "default",
    "acl_agent_token": "agent",
    "acl_agent_master_token": "agent_recovery",
    "agent_master": "agent_recovery",
    "acl_replication_token": "replication",
}


def token_kind(name: str) -> str:
    """Return the kind that a name stands for: Consul has renamed some. Other names are returned unchanged."""
    return _OLD_NAMES.get(name, name)

"""Makes a client agent as strict as its servers. Nothing here makes it looser than its files. Pure.

An agent authorizes reads, and its sidecars enforce intentions, by the agent's own settings. Consul's servers filter
reads themselves, so the files of a Consul client often lack those settings.
"""

from node.backend.protocol.access_settings import AccessDefaults
from node.config.resolve import Configuration, Rank, Source
from node.config.settings import ClusterConfig

ACL_ENABLED = "cluster.acl_enabled"
ACL_POLICY = "cluster.acl_default_policy"
INTENTION_POLICY = "cluster.default_intention_policy"
SERVERS = "the servers"


def learned_access(local: Configuration) -> AccessDefaults | None:
    """Return the settings that the servers sent at the join; None if they sent none."""
    values = next((source.values for source in local.sources if source.rank is Rank.LEARNED), {})
    if INTENTION_POLICY not in values:
        return None
    acl_policy = values.get(ACL_POLICY, "deny") if values.get(ACL_ENABLED) else ""
    return AccessDefaults(True, acl_policy, values[INTENTION_POLICY])


def is_looser(config: ClusterConfig, servers: AccessDefaults | None) -> bool:
    """Whether the functions below may change a configuration."""
    if servers is None:
        return False
    lacks_acls = bool(servers.acl_policy) and not config.acl_enabled
    return lacks_acls or (config.default_intention_policy, servers.intention_policy) == ("allow", "deny")


def with_servers_intentions(local: Configuration, servers: AccessDefaults | None) -> Configuration:
    """Apply the servers' ``deny``, unless the operator has chosen a default for this node."""
    if servers is None or (local.cluster.default_intention_policy, servers.intention_policy) != ("allow", "deny"):
        return local
    return local.with_sources(Source(Rank.CLUSTER, SERVERS, {INTENTION_POLICY: "deny"}))


def with_servers_acls(local: Configuration, servers: AccessDefaults | None) -> Configuration:
    """Enable ACLs if the servers have them, even against the node's files.

    An agent with the policy ``allow`` denies while its servers do, and needs no restart when they change.
    """
    if servers is None or not servers.acl_policy or local.cluster.acl_enabled:
        return local
    sources = [Source(Rank.IMPOSED, SERVERS, {ACL_ENABLED: True})]
    if local.source_of(ACL_POLICY).rank is not Rank.CHOSEN:
        sources.append(Source(Rank.IMPOSED, "default; deny applies while the servers have it", {ACL_POLICY: "allow"}))
    return local.with_sources(*sources)


def has_imposed_acls(configuration: Configuration) -> bool:
    """Whether ACLs are enabled only because the servers have them."""
    return configuration.source_of(ACL_ENABLED).rank is Rank.IMPOSED

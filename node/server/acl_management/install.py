"""Installs ACL writes, batches and logins."""

from functools import partial

from node.backend.acl.tokens import TokenResolver
from node.backend.protocol.host_rpcs import ReleasePods
from node.backend.protocol.operator_rpcs import (
    GetReviewerExpiries,
    HasConfiguredToken,
    ListOidcMethods,
    Login,
    LoginCallback,
    LoginUrl,
    Logout,
    OpenSecrets,
    WriteAcl,
    WriteBatch,
)
from node.jobs import ServerJob
from node.server.acl_management.acl_writes import AclWrites
from node.server.acl_management.batch_writes import BatchWrites
from node.server.acl_management.pod_tokens import release_pods
from node.server.core import ServerCore
lazy from node.server.acl_management.logins import Logins


def install(core: ServerCore) -> None:
    """Add the RPCs."""
    core.handlers.add(WriteBatch, BatchWrites(core.apply_acl_write, core.tokens, core.query_leader).run)
    if core.tokens is not None:
        _add_acl_rpcs(core, core.tokens)


def _add_acl_rpcs(core: ServerCore, tokens: TokenResolver) -> None:
    config = core.config
    secrets = core.secrets
    events = core.audit_log.events
    apply = core.backend.apply
    logins = Logins(
        core.backend, secrets, config.datacenter, core.is_secondary, events.logged_in, core.proxy_environment
    )
    writes = AclWrites(core.apply_acl_write, tokens, secrets, core.node.data_dir, core.query_leader, logins.check)
    core.handlers.add(WriteAcl, writes.run)
    core.handlers.add(HasConfiguredToken, core.configured_tokens.has)
    warn_if_not_stored = partial(core.configured_tokens.warn_if_not_stored, core.is_secondary)
    core.lifecycle.add_job(ServerJob.CONFIGURED_TOKEN, warn_if_not_stored)
    core.handlers.add(OpenSecrets, writes.secrets)
    core.handlers.add(Login, logins.login)
    core.handlers.add(Logout, logins.logout)
    core.handlers.add(ListOidcMethods, logins.oidc_methods)
    core.handlers.add(LoginUrl, logins.url)
    core.handlers.add(LoginCallback, logins.callback)
    core.handlers.add(GetReviewerExpiries, logins.reviewer_expiries)
    core.handlers.add(ReleasePods, partial(release_pods, core.store, apply))

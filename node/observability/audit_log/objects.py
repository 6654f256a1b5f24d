"""The names of objects in the audit log: ``KIND/NAME``."""

from typing import Any

from node.backend.protocol.audit_log_rpcs import bounded
from raftstate.model.rows.intention import Intention
from raftstate.state import commands as c
from raftstate.state.prepared_queries import PreparedQueries
from raftstate.state.store import Store

_KEY_COMMANDS = frozenset({c.KVSet, c.KVCas, c.KVDelete, c.KVLock, c.KVUnlock, c.TxnKV})
_OTHER_TARGETS: dict[type, str] = {
    c.DeregisterNode: "node/{0.node}",
    c.RenameNode: "node/{0.node}",
    c.ExpelHost: "node/{0.node}",
    c.RenewExpiredCertificate: "node/{0.node}",
    c.DeregisterService: "service/{0.service_id}",
    c.DeregisterCheck: "check/{0.node}/{0.check_id}",
    c.SessionCreate: "session/{0.session.id}",
    c.SetEntryJwt: "service-intentions/{0.service}",
    c.UpsertAuthMethod: "auth-method/{0.method.name}",
    c.DeleteAuthMethod: "auth-method/{0.name}",
    c.UpsertBindingRule: "binding-rule/{0.rule.id}",
    c.UpsertPreparedQuery: "prepared-query/{0.query.name}",
    c.SetPeering: "peerings/{0.peering.name}",
    c.DeletePeering: "peerings/{0.name}",
    c.DeleteLink: "links/{0.name}",
    c.SetManualAddresses: "virtual-addresses/{0.service}",
    c.SetCanary: "canary/{0.canary.service}",
    c.DeleteCanary: "canary/{0.service}",
    c.SetAutopilot: "autopilot",
    c.SetClusterSetting: "cluster-settings",
    c.SetCAConfig: "ca-config",
    c.BootstrapACL: "acl-bootstrap",
}


def intention_id(row: Intention) -> str:
    """Return the name of an intention."""
    destination = ":".join(filter(None, (row.destination_service, row.destination_name)))
    return f"intention/{row.source_reference}/{destination}"


def entry_of(id: str) -> str:
    """Return the name of the ``service-intentions`` entry that contains an intention; any other name as it is."""
    return f"service-intentions/{id.rpartition('/')[2]}" if id.startswith("intention/") else id


def named(store: Store, id: str) -> str:
    """Return the name of an object that a request identified by its ID; empty if that ID may be a secret."""
    kind, _, key = id.partition("/")
    match kind:
        case "intention" if intention := store.intentions.by_id.get(key):
            return intention_id(intention)
        case "policy" if policy := store.acl_policies.rows.get(key):
            return f"policy/{policy.name}"
        case "role" if role := store.acl_roles.rows.get(key):
            return f"role/{role.name}"
        case "instance":
            node, _, key = key.partition("/")
            instance = store.services.rows.get((node, key))
            return f"service/{instance.service if instance else key}"
        case "prepared-query" if query := store.of(PreparedQueries).rows.get(key.lower()):
            return f"prepared-query/{query.name or query.id[:8]}"
        case "token" if key not in store.tokens.rows:
            return ""
    return id


def targets(command: Any) -> tuple[str, ...]:
    """Return the objects that a command names."""
    if type(command) in _KEY_COMMANDS:
        return ("key/" + command.key,)
    match command:
        case c.Txn():
            return bounded(id for op in command.ops for id in targets(op))
        case c.Batch():
            return bounded(id for change in command.changes for id in targets(change.command))
    return bounded([_target(command)])


def _target(command: Any) -> str:
    match command:
        case c.UpsertIntention():
            return intention_id(command.intention)
        case c.DeleteIntention() if command.source:
            return f"intention/{command.source}/{command.destination}"
        case c.SetConfigEntry() | c.DeleteConfigEntry():
            return f"{command.kind}/{command.name}"
        case c.UpsertToken():
            return f"token/{command.token.accessor_id}"
        case c.UpsertPolicy():
            return f"policy/{command.policy.name}"
        case c.UpsertRole():
            return f"role/{command.role.name}"
        case c.CatalogRegister() | c.RegisterService() | c.TxnService() if command.service:
            return f"service/{command.service.service or command.service.id}"
        case c.CatalogRegister() | c.RegisterNode() | c.TxnNode():
            return f"node/{command.node.node}"
        case c.RegisterCheck() | c.TxnCheck():
            return f"check/{command.check.node}/{command.check.check_id}"
        case c.KVDeleteTree():
            return f"key/{command.prefix}"
    return ""


def other_targets(command: Any) -> tuple[str, ...]:
    """Return the object of a command that `targets` does not know. A mere ID is left out: it may be a secret."""
    template = _OTHER_TARGETS.get(type(command), "")
    return bounded([template.format(command).rstrip("/")])

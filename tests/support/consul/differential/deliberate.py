"""The deliberate differences from current Consul. ``docs/reference/consul-differences.md`` is generated from them.

A call passes the rows in this order. So those that need it as the client has sent it come first.
"""

from tests.support.consul.differential.reference import Deliberate
from tests.support.consul.differential.rules import (
    acls,
    agent,
    catalog,
    dns,
    entries,
    gateways,
    intentions,
    keys,
    responses,
)

_HTTP = "GET|PUT|POST|DELETE"
_TXN = "PUT txn"
_NODE_WRITES = "PUT (catalog|txn|session/create)"
_REGISTRATIONS = r"PUT agent/\w+/register"
_ENTRY_WRITES = "(PUT|DELETE) config"
_CHAINS = "GET discovery-chain"
_INTENTIONS = r"\w+ (connect/intentions|config/service-intentions|config$)"

RESPONSES = (
    Deliberate(
        "An invalid entry or prepared query gets 400, a duplicate query or intention 409, and a check of an unknown "
        "service 404. A missing permission and an expired token always get 403. The texts of errors differ.",
        "Consul often returns 500, which makes clients retry.",
        _HTTP,
        responses.error_status,
    ),
    Deliberate(
        "An agent's service or check, an intention or a prepared query gets 404 if it is absent or hidden. A "
        "token that may read no object of that kind gets 403 in both cases.",
        "The status must not reveal which objects exist.",
        r"\w+ agent/(service|check|health/service/id)/(?!register)"
        r"|\w+ connect/intentions/[0-9a-f]{8}|GET connect/intentions/exact|GET query/[^/]+(/explain)?$",
        responses.hidden_as_absent,
    ),
    Deliberate(
        "Instances are sorted by ID and then by node. Consul sorts by node first. Capitals come first in lists of "
        "nodes, checks and entries.",
        "Consul promises no order, and scripts rely on Lictor's.",
        r"GET (health/|catalog/(nodes|service/|connect/)|config/[^/]+$)",
        responses.order,
    ),
    Deliberate(
        "`X-Consul-Results-Filtered-By-ACLs` is also set if the hidden rows would not have matched the request's "
        "tags or filter. A prepared query's result is marked unless the token may read all services and nodes, and "
        "a transaction's never is.",
        "Otherwise the header would reveal the contents of hidden rows.",
        r"GET (health/|catalog/|agent/(services|checks)|query/.*/execute)|PUT txn",
        responses.filter_header,
    ),
    Deliberate(
        "Lictor omits a discovery chain's virtual IPs, a gateway service's kind and host rewrite, and a check's "
        "`Interval` and `Timeout`.",
        "They describe each product's own proxies and probes.",
        "GET (?!kv|session)|PUT txn",
        responses.omitted_fields,
    ),
    Deliberate(
        'In a filter, a missing key of a map equals `""`, and matches no regular expression. In Consul it '
        "equals nothing, and matches every one.",
        "A subset can select the instances without a version, and a pattern selects only those that have the key.",
    ),
)

ACLS = (
    Deliberate(
        "ACL rules see a node in its stored spelling. A write in another spelling needs the permissions for both.",
        "A rule for `N2` must not give access to `n2`.",
        _NODE_WRITES,
        acls.denied_if(acls.lacks_other_spelling_of_node),
    ),
    Deliberate(
        "A transaction fails if the token may not read one of its objects. Consul omits that result. With "
        "`node:read`, a hidden service or check is reported as absent.",
        "A missing result would shift the positions of the others.",
        _TXN,
        acls.reads_in_transaction,
    ),
    Deliberate(
        "A transaction's `check-not-exists` needs `key:read`. Consul requires `key:write`.",
        "It changes nothing, and reveals no more than a read.",
        _TXN,
        acls.absence_needs_read,
    ),
    Deliberate(
        "In a transaction, a service or check needs the permissions that it needs in `catalog/register` and "
        "`deregister`. So `node:write` can delete it.",
        "Consul checks the service name in the request, which need not be the stored one.",
        _TXN,
        acls.catalog_permissions_in_transaction,
    ),
    Deliberate(
        "Replacing a check needs the permission for its former service or node, and renaming a node needs the "
        "permission for its former name.",
        "Otherwise a token could remove what belongs to others.",
        f"PUT catalog/register|{_REGISTRATIONS}",
        acls.denied_if(acls.lacks_former_owner),
    ),
    Deliberate(
        "Without `node:write`, a catalog write that names an absent service or check gets 403. Consul returns 500.",
        "The status must not reveal which objects exist.",
        "PUT catalog",
        acls.denied_if(acls.lacks_node_for_absent_object),
    ),
    Deliberate(
        "`agent/check/register` reports an unknown service to any token. Consul may return 403.",
        "An unknown service has no name to authorize.",
        "PUT agent/check/register",
        acls.allowed_if(acls.is_for_unknown_service),
    ),
    Deliberate(
        "`health/connect` and `health/ingress` return an empty list if the token may not read the service. Consul "
        "returns 403.",
        "The other lists are empty too, and so were these in earlier releases of both products.",
        "GET health/(connect|ingress)/",
        acls.empty_instead_of_denied,
    ),
    Deliberate(
        "`catalog/node` applies service rules to an instance's service name.",
        "Consul applies them to its ID, and so shows instances of denied services.",
        "GET catalog/node/",
        acls.services_by_name,
    ),
    Deliberate(
        "A discovery chain is compiled from the entries that the token may read.",
        "Otherwise it would reveal other services' names and entries. Sidecars always get the whole chain.",
        _CHAINS,
        entries.chain_of_visible_entries,
    ),
    Deliberate(
        "A prepared query is absent for a token that may read neither it nor its service.",
        "Otherwise its result would reveal the service's name.",
        "GET query/.*/execute",
        acls.query_of_hidden_service,
    ),
    Deliberate(
        "An agent keeps a service in sync with the catalog even if the token that registered it lacks "
        "permissions later.",
        "The agent has an identity of its own. In Consul, the catalog keeps an outdated state.",
        rf"{_REGISTRATIONS}|PUT agent/(service/)?maintenance",
        agent.own_identity,
    ),
    Deliberate(
        "`agent/connect/authorize` needs only `service:write`, even if the token may not read the service's "
        "intentions.",
        "The same permission runs the service's sidecar, which receives those intentions.",
        "POST agent/connect/authorize",
        acls.allowed_if(acls.may_write_target),
    ),
    Deliberate(
        "A leaf certificate always needs `service:write`.",
        "Current Consul can return one to a token without it.",
        "GET agent/connect/ca/leaf/",
        acls.denied_if(acls.lacks_service_write),
    ),
    Deliberate(
        "Reading the CA's configuration needs `operator:read`. Consul requires `operator:write`.",
        "It shows no secrets, and existing tokens keep working.",
        "GET connect/ca/configuration",
        acls.allowed_if(acls.may_read_operator),
    ),
    Deliberate(
        "`connect/intentions/check` names the deciding intention, with only `service:read`.",
        "The caller needs the reason for a denial.",
    ),
    Deliberate(
        "`envoy_public_listener_json` and similar keys need only `service:write`. The newest Consul also "
        "requires `mesh:write`.",
        "Existing registrations keep working. That token can already get the service's certificate, and run any "
        "proxy with it.",
    ),
    Deliberate(
        "If an agent's own token has expired, its node gets a warning check.",
        "The check names the cause.",
    ),
)

CATALOG = (
    Deliberate(
        "A node keeps the spelling of its first registration. Consul shows that of a later write.",
        "Its agent, sessions and ACL rules refer to that spelling.",
        _NODE_WRITES,
        catalog.first_spelling,
    ),
    Deliberate(
        "The IDs of instances and checks, and the names of gateways' entries, policies, roles and auth methods, "
        "are case-sensitive.",
        "They appear in certificates or grant access.",
    ),
    Deliberate(
        "A registration without a node ID keeps the stored one. Consul clears it.",
        "A script that adds a service must not detach the node from its agent.",
        "PUT catalog/register",
        catalog.kept_node_id,
    ),
    Deliberate(
        "A transaction finds a node by its name if it has one, and never renames a node. Consul prefers the ID.",
        "The permission is checked for the name, and a rename deletes the former node's services.",
        _TXN,
        catalog.node_by_name,
    ),
    Deliberate(
        "A check in the catalog shows the current name and tags of its service. Consul keeps those from the "
        "check's last write.",
        "Filters and ACL rules would otherwise use an outdated name.",
        "PUT (txn|catalog/register)",
        catalog.current_service_in_checks,
    ),
    Deliberate(
        "A transaction fails if the `cas` of a check names a missing node or service.",
        "Consul drops that error, and reports success without writing the check.",
        _TXN,
        catalog.dropped_errors(("Check", "cas")),
    ),
    Deliberate(
        "If `Weights` has only `Passing`, `Warning` is 1. In Consul it is 0.",
        "Such instances keep the weight that they had in earlier releases.",
        "PUT (txn|catalog/register|agent/service/register)",
        catalog.default_warning_weight,
    ),
    Deliberate(
        "An agent fills in `127.0.0.1` as the `LocalServiceAddress` of every proxy. Consul does so only for a "
        "`SidecarService`.",
        "That is the address which the proxy uses.",
        "PUT agent/service/register",
        agent.local_address,
    ),
    Deliberate(
        "The catalog omits the `Expose` and `MeshGateway` of a proxy's registration, and `?merge-central-config` "
        "those of the entries.",
        "Only the proxy's agent knows whether the registration overrides the entries.",
    ),
    Deliberate(
        "`agent/service/ID` shows a proxy as it was registered, without the defaults of entries. For those, use "
        "`catalog/node-services/NODE?merge-central-config`.",
        "Sidecars and scripts register again what they have read, which would pin the defaults.",
    ),
    Deliberate(
        "If only a check's output changes, the catalog gets it with the next periodic sync. "
        "`check_update_interval` has no effect.",
        "It saves a write for each run. Consul also defers it by default.",
        "GET (health|query)/|PUT agent/(?!token)",
        agent.deferred_output,
    ),
    Deliberate(
        "An agent's check shows the current name and tags of its service, like the catalog's.",
        "Filters and ACL rules would otherwise use an outdated name.",
        "PUT agent/service/register",
        agent.current_service_in_checks,
    ),
    Deliberate(
        "A check whose ID moves to another service starts in its initial state. Consul keeps the status and output.",
        "The result for one service says nothing about another.",
        _REGISTRATIONS,
        agent.moved_check,
    ),
    Deliberate(
        "`?replace-existing-checks` keeps maintenance mode, a sidecar's own checks and those of a configuration "
        "file.",
        "A service that registers again must not remove what others manage.",
        "PUT agent/service/register",
        agent.kept_maintenance,
    ),
    Deliberate(
        "Enabling maintenance mode again replaces its reason. Consul keeps the first one.",
        "The request would otherwise be accepted and ignored.",
        "PUT agent/(service/)?maintenance",
        agent.replaced_reason,
    ),
    Deliberate(
        "A script check whose arguments begin with `docker exec CONTAINER` is critical if Docker cannot run it. "
        "In Consul it warns.",
        "Lictor runs Docker checks in that form.",
    ),
)

GATEWAYS = (
    Deliberate(
        "`health/connect` and `catalog/connect` list a terminating gateway's proxies, once they run. Consul "
        "lists the gateway's own instances.",
        "Only the proxies accept connections from the mesh.",
        "GET (health|catalog)/connect/",
        gateways.without_terminating_gateways,
    ),
    Deliberate(
        "A gateway's `*` matches only the services that it can reach: those with a sidecar and the listener's "
        "protocol, or external ones with a port.",
        "The list shows what the gateway routes. Consul's list also depends on the order of the writes.",
        "GET (catalog/gateway-services|health/ingress)/",
        gateways.reachable_services,
    ),
    Deliberate(
        "`catalog/gateway-services` is sorted by service, and spells each as the gateway's entry does.",
        "Consul shows the spelling of the last instance that was registered.",
        "GET catalog/gateway-services/",
        gateways.spelling_of_entry,
    ),
    Deliberate(
        "`health/ingress` also lists API gateways, and ignores `?tag`. With a tag, Consul lists the service itself.",
        "Both kinds of gateway route to the service.",
    ),
)

KEYS = (
    Deliberate(
        "`LockIndex` counts acquisitions. Consul resets it on a plain write, which then counts as a change.",
        "Clients use it as a sequence number.",
        "(GET|PUT) kv/|PUT txn",
        keys.counted_locks,
    ),
    Deliberate(
        "Writing the same value to a key that has been locked leaves its `ModifyIndex` unchanged.",
        "In Consul, only the reset of `LockIndex` advances it.",
        "PUT (kv/|txn)",
        keys.unchanged_key(needs_lock=True),
    ),
    Deliberate(
        "A session shows its `Checks` as part of `NodeChecks`.",
        "Both fields mean the same, and Consul has deprecated the first.",
        r"\w+ session/",
        keys.merged_session_checks,
    ),
)

ENTRIES = (
    Deliberate(
        "An entry or a denial needs the permissions for each registered spelling, and for an entry that it replaces.",
        "A rule for `db` must not change the traffic of `DB`.",
        _ENTRY_WRITES,
        entries.verdict_if(entries.lacks_spelling),
    ),
    Deliberate(
        "An entry is hidden from a token that may not read the spelling under which it is stored.",
        "A rule for `db` must not reveal the entries of `DB`.",
        "GET config/service-(?!intentions).*/",
        entries.hidden_spelling,
    ),
    Deliberate(
        "A write of an entry is tested in this order: its own fields, the permissions, protocols, `?cas=`, and "
        "discovery chains. So it may get another error than in Consul, or `false`.",
        "Neither product writes the entry.",
        _ENTRY_WRITES,
        entries.verdict_if(entries.neither_writes),
    ),
    Deliberate(
        "An outdated `?cas=` returns `false`, even if the entry is unchanged. Current Consul then returns `true`.",
        "The client has not seen the latest write.",
        _ENTRY_WRITES,
        entries.verdict_if(entries.ignores_stale_index),
    ),
    Deliberate(
        "The validation of a write uses a service's entries under every spelling.",
        "Consul finds some of them, depending on the spelling by which it has reached the service.",
        _ENTRY_WRITES,
        entries.verdict_if(entries.is_spelled_twice),
    ),
    Deliberate(
        "A part of an entry that no call uses is not validated, such as a split of weight 0, or the protocol of "
        "a name that only redirects. `lictor config write` warns about a missing subset there.",
        "Earlier releases accepted it. The write that puts it to use is validated.",
        _ENTRY_WRITES,
        entries.verdict_if(entries.has_unused_part),
    ),
    Deliberate(
        "A resolver may redirect to a subset without naming a service.",
        "It means the resolver's own service, as in a route or a split.",
        _ENTRY_WRITES,
        entries.verdict_if(entries.redirects_to_subset),
    ),
    Deliberate(
        "A splitter may name its own service once, and omit that name in another split.",
        "Their weights are added.",
        _ENTRY_WRITES,
        entries.verdict_if(entries.repeats_destination),
    ),
    Deliberate(
        "A write is rejected if it breaks the chain of any service, or leaves a splitter or HTTP permissions with "
        "another protocol.",
        "Consul checks only the entries that refer to it directly, and then fails to compile the others.",
        _ENTRY_WRITES,
        entries.verdict_if(entries.breaks_other_chain),
    ),
    Deliberate(
        "An ingress listener may have another protocol than its service.",
        "The proxies support that. `lictor config write` warns if an HTTP listener routes to a `tcp` service.",
        _ENTRY_WRITES,
        entries.verdict_if(entries.has_other_protocol),
    ),
    Deliberate(
        "A discovery chain uses a service's entries under every spelling.",
        "Consul finds some of them, depending on the spelling by which it has reached the service.",
        _CHAINS,
        entries.chain_in_any_spelling,
    ),
    Deliberate(
        "In a discovery chain, `Definition` names where a route or split ends up. `Default` is set if the entries "
        "change nothing.",
        "Lictor renders the chain from its compiled plan.",
        _CHAINS,
        entries.chain_defaults,
    ),
    Deliberate(
        "A discovery chain omits splits of weight 0 and failovers to the same target, and merges splits to one "
        "target.",
        "They do not change where calls go.",
        _CHAINS,
        entries.chain_without_idle_parts,
    ),
)

INTENTIONS = (
    Deliberate(
        "Intentions of equal precedence are sorted by destination and then by source. In an entry, those that were "
        "written on their own come first.",
        "Consul promises no order beyond the precedence.",
        _INTENTIONS,
        intentions.order,
    ),
    Deliberate(
        "Intentions can be written by ID, by name and as entries, in any mix.",
        "Every intention has an ID, so Consul's restriction is not needed.",
        _INTENTIONS,
        intentions.any_mix,
    ),
    Deliberate(
        "Intentions that differ in case are separate objects. Each denies calls in every spelling, but allows "
        "them only in its own.",
        "Certificates and ACL rules distinguish case, so an allow must not extend to another identity.",
        f"{_INTENTIONS}|POST agent/connect/authorize|PUT acl/policy/",
        intentions.separate_spellings,
    ),
    Deliberate(
        "HTTP permissions need no declared protocol, except in a new `service-intentions` entry, and may have the "
        "destination `*`.",
        "The proxies support these.",
        _INTENTIONS,
        intentions.permissions_for_any_protocol,
    ),
)

DNS = (
    Deliberate(
        "`_NAME._udp` returns all healthy instances if no instance has the tag `udp`. Consul returns none.",
        "The label may name the protocol, as `_tcp` does.",
        r"DNS .*\._udp\.",
        dns.udp_without_tag,
    ),
    Deliberate(
        "If instances share an address and a port, their SRV record may have the weight of another one of them.",
        "Both products return one record, and Consul picks the instance at random.",
        "DNS",
        dns.shared_port,
    ),
    Deliberate(
        "DNS answers have only records of the requested type or a CNAME, and a node's metadata only for `NODE.node`.",
        "Resolvers discard the other records.",
        "DNS",
        dns.requested_type,
    ),
    Deliberate(
        "A name that does not exist, or that ACLs hide, gets NXDOMAIN for every record type.",
        "Consul returns an empty answer or SERVFAIL in some cases, and resolvers retry after SERVFAIL.",
        "DNS",
        dns.no_such_name,
    ),
    Deliberate(
        "A name in an unknown datacenter gets SERVFAIL. Current Consul returns NXDOMAIN.",
        "During a migration, resolvers then ask the next server, which may know that datacenter.",
    ),
)

DELIBERATE = RESPONSES + ACLS + CATALOG + GATEWAYS + KEYS + ENTRIES + INTENTIONS + DNS

"""The deliberate differences from current Consul. ``docs/reference/consul-differences.md`` is generated from them."""

from __future__ import annotations

from tests.support.consul.differential import conditions as when
from tests.support.consul.differential.difference import Deliberate

DELIBERATE = (
    # Responses
    Deliberate(
        "A request that both products reject may get another status and text.",
        "Consul often returns 500 for invalid input, which makes clients retry. Lictor also reports a hidden "
        "object as absent.",
        r"(refused|denied|absent|404) -> (refused|denied|absent|404)",
    ),
    Deliberate(
        "Instances are sorted by ID and then by node. Consul sorts by node first. Checks, intentions and "
        "gateway services may also come in another order.",
        "Consul promises no order beyond the precedence of intentions, and scripts rely on Lictor's.",
        r"^(health|catalog)/\S*: \.body order"
        r"|Sources order"
        r"|^read \S+: \.body order"
        r"|^intention match: \S+ order",
        is_cosmetic=True,
    ),
    Deliberate(
        "`X-Consul-Results-Filtered-By-ACLs` is also set if the hidden rows would not have matched the "
        "request's tags or filter.",
        "Otherwise the header would reveal the contents of hidden rows.",
        r"\.(header|ResultsFilteredByACLs) extra",
        when.is_limited,
        is_cosmetic=True,
    ),
    Deliberate(
        "Lictor omits a discovery chain's virtual IPs, and a gateway service's kind and host rewrite. It may "
        "omit or fill in other defaults: a check's `Interval` and `Timeout`, a proxy's local address, and "
        "`Default` and `Definition` in a discovery chain.",
        "They describe each product's own proxies.",
        r"Chain\S*\.(AutoVirtualIPs|Default|Definition)"
        r"|^catalog/gateway-services/: \S+\.(AutoHostRewrite|ServiceKind) missing"
        r"|^\w+ terminating-gateway: \S+AutoHostRewrite"
        r"|\.(Interval|Timeout) missing"
        r"|\.Local(Bind|Service)Address (missing|extra)",
        is_cosmetic=True,
    ),
    Deliberate(
        'In a filter, a missing key of a map equals `""`, and matches no regular expression. In Consul it '
        "equals nothing, and matches every one.",
        "A subset can select the instances without a version, and a pattern selects only those that have the key.",
    ),
    # The case of names
    Deliberate(
        "A node keeps the spelling of its first registration. Consul shows that of a later write.",
        "Its agent, sessions and ACL rules refer to that spelling.",
        r"\.Node spelling",
        is_cosmetic=True,
    ),
    Deliberate(
        "ACL rules see a node in its stored spelling. A write in another spelling needs the permissions for both.",
        "A rule for `N2` must not give access to `n2`.",
        r"^(catalog|session|txn)[^:]*: 200 -> denied.*(node|session):(read|write)"
        r"|^catalog deregister (Service|Check)ID: 200 -> denied.*service:write"
        r"|^(catalog deregister|session (renew|destroy))[^:]*: denied -> 200"
        r"|^(catalog|health|session|query execute)[^:]*: \.(body(\.Nodes?|\.Services|\.\*)?|header) (missing|extra)"
        r"|^txn (Node|Check) get: \.body\.Results extra"
        r"|^dns \w+ \w+: (rcode [03] -> rcode [03]|\.body\S* (\w+ )?(missing|extra))",
        when.token_meets_node_spellings,
    ),
    Deliberate(
        "An entry or a denial needs the permissions for each registered spelling, and for an entry that it replaces.",
        "A rule for `db` must not change the traffic of `DB`.",
        r"^(write|delete|read) service-\w+: 200 -> (denied|absent)",
        when.token_meets_service_spellings,
    ),
    Deliberate(
        "A discovery chain, and the validation of a write, use a service's entries under every spelling.",
        "Consul finds some of them, depending on the spelling by which it has reached the service.",
        r"^chain: (\.body\.Chain\.(StartNode|Protocol|(Nodes|Targets)\.\*\S*) |refused -> 200)"
        r"|^(write|delete) \S+: (200 -> refused|refused -> 200).*(protocol|(a|no) subset|circular)",
        when.chain_mixes_spellings,
    ),
    Deliberate(
        "Intentions that differ in case are separate objects. Each denies calls in every spelling, but allows "
        "them only in its own.",
        "Certificates and ACL rules distinguish case, so an allow must not extend to another identity.",
        r"^intention (authorize|check): \.body missing"
        r"|^intention match: \.body\.\* (missing|extra|differs)"
        r"|^intention create: refused -> 200.*(duplicate|more than once)"
        r"|^(intention (put|exact|create)|\w+ service-intentions): (\.state|\.body|200 -> absent)",
        when.mixes_service_spellings,
    ),
    Deliberate(
        "The IDs of instances and checks, and the names of gateways' entries, policies, roles and auth methods, "
        "are case-sensitive.",
        "They appear in certificates or grant access.",
    ),
    # Catalog and agent
    Deliberate(
        "A registration without a node ID keeps the stored one. Consul clears it.",
        "A script that adds a service must not detach the node from its agent.",
        r"\.Node\.ID extra"
        r"|^catalog register: denied -> 200",
        when.omits_node_id,
    ),
    Deliberate(
        "A transaction finds a node by its name if it has one, and never renames a node. Consul prefers the ID.",
        "The permission is checked for the name, and a rename deletes the former node's services.",
        r"^txn[^:]*: 200 -> refused.*(is in use by node|node \S+ doesn)"
        r"|^txn[^:]*: refused -> 200.*node \S+ doesn"
        r"|^txn[^:]*: \.body\.Results(\.Node| order)",
        when.moves_node_ids,
    ),
    Deliberate(
        "A check shows the current name and tags of its service. Consul keeps those from the check's last write.",
        "Filters and ACL rules would otherwise use an outdated name.",
        r"\.state\.(health|checks\.\*)\.Service(Name|Tags) "
        r"|^txn: \.body\.Results\.Check\.Service(Name|Tags) ",
    ),
    Deliberate(
        "A check whose ID moves to another service starts in its initial state. Consul keeps the status and output.",
        "The result for one service says nothing about another.",
        r"^agent/\w+/register: \.state\.((health|checks\.\*)\.(Status|Output) |sessions (missing|extra)|keys)",
        when.moves_check,
    ),
    Deliberate(
        "`?replace-existing-checks` keeps maintenance mode, and the checks that were registered separately.",
        "A service that registers again must not lose what an operator has added.",
        r"^agent/service/register: \.state\.(checks(\.\*)?|health|sessions|keys\S*) (extra|differs)",
        when.replaces_separate_checks,
    ),
    Deliberate(
        "If only a check's output changes, the catalog gets it with the next periodic sync. "
        "`check_update_interval` has no effect.",
        "It saves a write for each run. Consul also defers it by default.",
        r"^(?!agent/health|agent/checks)[^|]*(\.state\.health|\.Checks|/: \.body)\.Output ",
        when.has("agent/check/"),
        is_cosmetic=True,
    ),
    Deliberate(
        "Enabling maintenance mode again replaces its reason. Consul keeps the first one.",
        "The request would otherwise be accepted and ignored.",
        r"^agent/\S*maintenance: \S+\.Notes differs",
    ),
    Deliberate(
        "A script check whose arguments begin with `docker exec CONTAINER` is critical if Docker cannot run it. "
        "In Consul it warns.",
        "Lictor runs Docker checks in that form.",
    ),
    Deliberate(
        "`health/connect` and `catalog/connect` list a terminating gateway's proxies, once they run. Consul "
        "lists the gateway's own instances.",
        "Only the proxies accept connections from the mesh.",
        r"^(health|catalog)/connect/: \.(body|header) missing",
        when.has("terminating-gateway"),
    ),
    Deliberate(
        "A gateway's `*` matches only the services that it can reach: those with a sidecar and the listener's "
        "protocol, or external ones with a port.",
        "The list shows what the gateway routes. Consul's list also depends on the order of the writes.",
        r"^(catalog/gateway-services|health/ingress)/: \.(body|header) (missing|extra)",
        when.has('"Name": "*"'),
    ),
    Deliberate(
        "`health/ingress` also lists API gateways, and ignores `?tag`. With a tag, Consul lists the service itself.",
        "Both kinds of gateway lead to the service.",
    ),
    # Keys and sessions
    Deliberate(
        "`LockIndex` counts acquisitions. Consul resets it on a plain write, which then counts as a change.",
        "Clients use it as a sequence number.",
        r"\.LockIndex ",
        is_cosmetic=True,
    ),
    Deliberate(
        "Writing the same value to a key that has been locked leaves its `ModifyIndex` unchanged.",
        "In Consul, only the reset of `LockIndex` advances it.",
        r"\.ModifyIndex differs",
        when.writes_once_locked_key,
    ),
    Deliberate(
        "A session shows its `Checks` as part of `NodeChecks`.",
        "Both fields mean the same, and Consul has deprecated the first.",
        r"(\.sessions|^(session|expiry)[^:]*: (\.call \d)?\.body)\.(Node)?Checks ",
        is_cosmetic=True,
    ),
    # Configuration entries and intentions
    Deliberate(
        "A discovery chain omits splits of weight 0 and failovers to the same target, and merges splits to one "
        "target.",
        "They do not change where calls go.",
        r"^chain: \.body\.Chain\.(Nodes|Targets)\.\*(\.Splits|\.Resolver\.Failover(\.Targets)?)? missing",
        when.has("Splits", "Failover"),
    ),
    Deliberate(
        "A part of an entry that no call uses is not validated, such as a split of weight 0, or the protocol of "
        "a name that only redirects. `lictor config write` warns about a missing subset there.",
        "Earlier releases accepted it. The write that puts it to use is validated.",
        r"^(write|delete) \S+: refused -> 200.*((a|valid) subset|circular|inconsistent protocols|permit advanced)",
        when.has('"Weight": 0', "Failover", "Redirect"),
    ),
    Deliberate(
        "A resolver may redirect to a subset without naming a service.",
        "It means the resolver's own service, as in a route or a split.",
        r"^write service-resolver: refused -> 200.*ServiceSubset defined without",
    ),
    Deliberate(
        "A splitter may name a destination twice.",
        "Its weights are added.",
        r"^write service-splitter: refused -> 200.*split destination occurs more than once",
    ),
    Deliberate(
        "A write is rejected if it breaks the chain of any service.",
        "Consul checks only the entries that refer to it directly, and then fails to compile the others.",
        r"^(write|delete) \S+: 200 -> refused.*would break the routing",
        when.breaks_another_chain,
    ),
    Deliberate(
        "An invalid entry with an outdated `?cas=` may get an error where Consul returns `false`, or the reverse.",
        "The products test the two conditions in a different order. Neither writes the entry.",
        r"^write \S+: (200 -> refused|refused -> 200).*\| 200 False",
    ),
    Deliberate(
        "An ingress listener may have another protocol than its service. HTTP permissions need no declared "
        "protocol, except in a new `service-intentions` entry, and may have the destination `*`.",
        "The proxies support these. `lictor config write` warns if an HTTP listener leads to a `tcp` service.",
        r"refused -> 200.*(does not match defined listener protocol|incompatible with L7|Permissions cannot be)",
    ),
    Deliberate(
        "Intentions can be written by ID, by name and as entries, in any mix.",
        "Every intention has an ID, so Consul's restriction is not needed.",
        r"^intention \w+: refused -> 200.*legacy"
        r"|^intention by ID: (absent|refused) -> 200",
        when.has("intentions/exact", "service-intentions"),
    ),
    # ACLs
    Deliberate(
        "`health/connect` and `health/ingress` return an empty list if the token may not read the service. Consul "
        "returns 403.",
        "The other lists are empty too, and so were these in earlier releases of both products.",
        r"^health/(connect|ingress)/: denied -> 200.*\| 200 \[\]$",
        when.is_limited,
    ),
    Deliberate(
        "A transaction fails if the token may not read one of its objects. Consul omits that result.",
        "A missing result would shift the positions of the others.",
        r"^txn[^:]*: 200 -> (denied.*:read|refused.*doesn)",
        when.token_reads_in_transaction,
    ),
    Deliberate(
        "A transaction's `check-not-exists` needs `key:read`. Consul requires `key:write`.",
        "It changes nothing, and reveals no more than a read.",
        r"^txn[^:]*: denied -> 200",
        when.only_denies_absence_checks,
    ),
    Deliberate(
        "In a transaction, a service or check needs the permissions that it needs in `catalog/register` and "
        "`deregister`. So `node:write` can delete it.",
        "Consul checks the service name in the request, which need not be the stored one.",
        r"^txn[^:]*: (200 -> denied.*(node|service):write|denied -> 200|\.body\.Results extra)",
        when.token_writes_catalog_in_transaction,
    ),
    Deliberate(
        "Replacing a check needs the permission for its former service or node, and renaming a node needs the "
        "permission for its former name.",
        "Otherwise a token could remove what belongs to others.",
        r"^(catalog register|agent/service/register): 200 -> denied",
        when.replaces_check_or_node,
    ),
    Deliberate(
        "`agent/checks` and the checks in `agent/health` also need `node:read`.",
        "The catalog's copies of these checks need it too.",
        r"^agent/checks: \.body(\.\*)? missing"
        r"|^agent/health/\S+: \.body\.Checks missing",
        when.is_limited,
    ),
    Deliberate(
        "`catalog/node` applies service rules to an instance's service name.",
        "Consul applies them to its ID, and so shows instances of denied services.",
        r"^catalog/node/: \.(body\.Services(\.\*)?|header) (missing|extra)",
        when.is_limited,
    ),
    Deliberate(
        "A discovery chain is compiled from the entries that the token may read. A prepared query is absent for "
        "a token that may read neither it nor its service.",
        "Otherwise they would reveal other services' names and entries.",
        r"^chain: \.body"
        r"|^query execute: 200 -> absent",
        when.may_meet_hidden_service,
    ),
    Deliberate(
        "An agent keeps a service in sync with the catalog even if the token that registered it lacks "
        "permissions later.",
        "The agent has an identity of its own. In Consul, the catalog keeps an outdated state.",
        r"^agent/[^:]*: \.state\.(health|node|sessions|keys)",
        when.token_has_written_to_agent,
    ),
    Deliberate(
        "`agent/connect/authorize` needs only `service:write`, even if the token may not read the service's "
        "intentions.",
        "The same permission runs the service's sidecar, which receives those intentions.",
        r"^intention authorize: denied -> 200",
        when.hides_intentions,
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
        "If an agent's own token has expired, its node gets a warning check, and DNS returns NXDOMAIN instead of "
        "SERVFAIL.",
        "The check names the cause, and resolvers retry after SERVFAIL.",
    ),
    # DNS
    Deliberate(
        "DNS answers have only records of the requested type or a CNAME, and a node's metadata only for `NODE.node`.",
        "Resolvers discard the other records.",
        r"^dns \w+ \w+: \.body\.extra TXT missing"
        r"|^dns \w+ TXT: \.body\.answer CNAME extra"
        r"|^dns (service|connect|query) (TXT: \.body|ANY: \.body\.answer TXT)[^|]* missing",
    ),
    Deliberate(
        "If instances share an address and a port, their SRV record may have the weight of another one of them.",
        "Both products return one record, and Consul picks the instance at random.",
        r"^dns \w+ SRV: \.body\.answer SRV differs \| (\S+ \d+ 1) \d+ (\d+ \S+) \| \1 \d+ \2$",
        when.instances_share_port,
    ),
    Deliberate(
        "A name that does not exist, or that ACLs hide, gets NXDOMAIN for every record type.",
        "Consul returns an empty answer or SERVFAIL in some cases, and resolvers retry after SERVFAIL.",
        r"^dns node SRV: rcode 0 -> rcode 3"
        r"|^dns (connect|query) \w+: rcode 2 -> rcode 3",
    ),
)

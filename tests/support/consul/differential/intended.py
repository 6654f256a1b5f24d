"""The intended changes since the last release. Each text is quoted from the changelog. Empty this after a release."""

from __future__ import annotations

from raftstate.model.rows.new_defaults import FILTER_ANY_ELEMENT, NAMES_IGNORE_CASE
from tests.support.consul.differential import conditions as when
from tests.support.consul.differential.difference import Deliberate

OPT_INS = (FILTER_ANY_ELEMENT.name, NAMES_IGNORE_CASE.name)
"""These are turned off, as in an upgraded cluster. So they may cause no difference."""

INTENDED = (
    Deliberate(
        "An intention that denies `web => billing` let calls through",
        "It closes a hole.",
        r"^intention (authorize|check): \.body(\.Allowed)? missing",
        when.mixes_service_spellings,
    ),
    Deliberate(
        "Writing it now needs the permissions for both",
        "Otherwise a rule for one spelling could cut off another.",
        r"^write service-intentions: \w+ -> denied.*intention:write",
        when.token_meets_service_spellings,
    ),
    Deliberate(
        "`catalog/services` omits the instances on nodes that the token may not read",
        "It closes a hole.",
        r"^catalog/services: (\.body\S* (missing|differs.*\| \{\}$)|\.header extra)",
        when.is_limited,
    ),
    Deliberate(
        "`intentions/match`, `session/node`, `health/ingress` and DNS missed names in another case",
        "Other reads found them.",
        r"^(intention match|session read|health/ingress/): \.(body(\.\*)?|header) extra"
        r"|^intention match: \.body\.\* differs \| \{\}"
        r"|^dns (service|connect) \w+: rcode 3 -> rcode 0",
        when.mixes_spellings,
    ),
    Deliberate(
        "`health/ingress` ignored `?passing`, `?node-meta` and `?near`",
        "It listed failed gateways.",
        r"^health/ingress/: \.body missing",
        when.asks("passing", "node-meta"),
    ),
    Deliberate(
        "misreported whether ACLs hid a gateway",
        "The header described the service's sidecars.",
        r"^health/ingress/: \.header ",
        when.is_limited,
    ),
    Deliberate(
        "lacked `FromWildcard` for an ingress gateway",
        "The field was false where it applied.",
        r"^catalog/gateway-services/: \.body\.FromWildcard extra",
    ),
    Deliberate(
        "DNS did not answer `NAME.connect`",
        "`health/connect` listed those proxies.",
        r"^dns connect \w+: rcode 3 -> rcode 0",
        when.has("connect-proxy"),
    ),
    Deliberate(
        "`agent/checks` kept a service's former name and tags",
        "The catalog had the current ones.",
        r"^agent/service/register: \.state\.checks\.\*\.Service(Name|Tags) ",
    ),
    Deliberate(
        "`delete-cas` of an absent node, service or check fails its transaction",
        "It committed although its condition did not hold.",
        r"^txn[^:]*: 200 -> refused.*failed to delete (node|service|check) ",
    ),
    Deliberate(
        "an external node can return with a new ID",
        "A valid write was rejected.",
        r"^(catalog register|register gateway|txn[^:]*): (refused -> 200|\.code differs) \| 409 .*is reserved",
    ),
    Deliberate(
        "a name without a protocol can be split between HTTP services",
        "A valid write was rejected.",
        r"^(write|delete) \S+: refused -> 200 .*service-splitter.*protocol",
    ),
)

"""The tokens whose list of services gets shorter in release 0.10.0, because they may not read some nodes."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected
from raftstate.acl import DENY, READ, WRITE, compile_rules, parse_rules
from raftstate.acl.templates import node_rules, rules_of, service_rules

if TYPE_CHECKING:
    from node.api.client.results import RoleRow, TokenRow


def tokens_with_hidden_nodes(inventory: Inventory) -> Iterator[Affected]:
    """Yield the tokens that may read a service, but not the node of one of its instances."""
    acl = inventory.api.acl
    if not (tokens := inventory.read(acl.tokens.all())):
        return
    expanded = inventory.read(acl.tokens.by_id(tokens[0]["AccessorID"], {"expanded": "true"}))
    default = WRITE if expanded and expanded.get("AgentACLDefaultPolicy") == "allow" else DENY

    @cache
    def first_hidden(texts: frozenset[str]) -> str:
        rules = compile_rules((rule for text in texts for rule in parse_rules(text)), default)
        for row in () if rules.allows_all("node", READ) else inventory.instances:
            if rules.allows("service", row.service.service, READ) and not rules.allows("node", row.node.node, READ):
                return f"{row.service.service} on {row.node.node}"
        return ""

    for token in tokens:
        roles = [inventory.read(acl.roles.by_id(link["ID"])) for link in token.get("Roles") or ()]
        texts = [*_rules(inventory, token), *(text for role in roles if role for text in _rules(inventory, role))]
        if example := first_hidden(frozenset(texts)):
            change = f"catalog/services omits the instances on nodes that it may not read, such as {example}"
            yield Affected("token", token["AccessorID"], change, "if it lists services, give it node:read")


def _rules(inventory: Inventory, holder: TokenRow | RoleRow) -> Iterator[str]:
    for link in holder.get("Policies") or ():
        if policy := inventory.read(inventory.api.acl.policies.by_id(link["ID"])):
            yield policy.get("Rules", "")
    yield from (service_rules(item["ServiceName"]) for item in holder.get("ServiceIdentities") or ())
    yield from (node_rules(item["NodeName"]) for item in holder.get("NodeIdentities") or ())
    for item in holder.get("TemplatedPolicies") or ():
        variables = item.get("TemplateVariables")
        yield rules_of(item["TemplateName"], variables.get("name", "") if variables else "")

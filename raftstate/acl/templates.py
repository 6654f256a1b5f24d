"""The rules of the built-in policies, of service and node identities, and of policy templates.

Source: Consul's "ACL policies" and "ACL roles" (what a service or node identity grants), and its built-in templated
policies (``agent/structs/acl_templated_policy.go`` and the policies beside it).
"""

import json
from collections.abc import Callable, Iterable

import msgspec

from raftstate.acl.rules import NAMED_RESOURCES, SINGLETON_RESOURCES

NAME = "{{.Name}}"
"""The placeholder for the variable ``name`` when a template is displayed."""
NAME_SCHEMA = (
    '{"type": "object", "properties": {"name": {"type": "string", "$ref": "#/definitions/min-length-one"}},'
    ' "required": ["name"], "definitions": {"min-length-one": {"type": "string", "minLength": 1}}}'
)
"""The JSON schema of the variables of a template that takes a name."""
_READ_CATALOG = 'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n'


def _grant_all(access: str, singletons: Iterable[str]) -> str:
    lines = [f'{name} = "{access}"' for name in singletons]
    for name in NAMED_RESOURCES:
        intentions = f' intentions = "{access}"' if name == "service" else ""
        lines.append(f'{name}_prefix "" {{ policy = "{access}"{intentions} }}')
    return "\n".join(lines) + "\n"


MANAGEMENT_RULES = _grant_all("write", SINGLETON_RESOURCES)
READ_ONLY_RULES = _grant_all("read", SINGLETON_RESOURCES)
FORMER_READ_ONLY_RULES = _grant_all("read", [name for name in SINGLETON_RESOURCES if name != "acl"])
"""Without the new default ``read-only-reads-acls``."""


def service_rules(service: str) -> str:
    """Return the rules of a service identity: register that service and its sidecar, and discover others."""
    name, sidecar = json.dumps(service), json.dumps(service + "-sidecar-proxy")
    return (
        f'service {name} {{ policy = "write" }}\nservice {sidecar} {{ policy = "write" }}\n'
        'service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }\n'
    )


def node_rules(node: str) -> str:
    """Return the rules of a node identity: register that node, and discover services."""
    return f'node {json.dumps(node)} {{ policy = "write" }}\nservice_prefix "" {{ policy = "read" }}\n'


class BadTemplate(ValueError):
    """The template does not exist, or its variables are invalid."""


class PolicyTemplate(msgspec.Struct, frozen=True):
    """A builtin template."""

    id: str
    description: str
    rules: Callable[[str], str]
    """Returns the rules for a name."""
    needs_name: bool = False
    """Whether the template requires the variable ``name``."""


def _api_gateway(name: str) -> str:
    return f'mesh = "read"\n{_READ_CATALOG}service {json.dumps(name)} {{ policy = "write" }}\n'


def _constant(rules: str) -> Callable[[str], str]:
    return lambda name: rules


def _id(number: int) -> str:
    return f"00000000-0000-0000-0000-{number:012}"


TEMPLATES = {
    "builtin/service": PolicyTemplate(
        _id(3), "Register a service and its sidecar, and discover other services", service_rules, needs_name=True
    ),
    "builtin/node": PolicyTemplate(_id(4), "Register a node, and discover services", node_rules, needs_name=True),
    "builtin/dns": PolicyTemplate(
        _id(5), "Serve DNS queries", _constant(_READ_CATALOG + 'query_prefix "" { policy = "read" }\n')
    ),
    "builtin/nomad-server": PolicyTemplate(
        _id(6),
        "The permissions of a Nomad server",
        _constant(
            'acl = "write"\nagent_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }\n'
            'service_prefix "" { policy = "write" }\n'
        ),
    ),
    "builtin/api-gateway": PolicyTemplate(
        _id(8), "The permissions of the named API gateway", _api_gateway, needs_name=True
    ),
    "builtin/nomad-client": PolicyTemplate(
        _id(9),
        "The permissions of a Nomad client",
        _constant(
            'agent_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }\n'
            'service_prefix "" { policy = "write" }\nkey_prefix "" { policy = "read" }\n'
        ),
    ),
}


def template(template_name: str) -> PolicyTemplate:
    """Return a template. Raises BadTemplate."""
    policy_template = TEMPLATES.get(template_name)
    if policy_template is None:
        known = ", ".join(TEMPLATES)
        raise BadTemplate(f"no such ACL templated policy with Name {template_name[:80]!r}; there are {known}")
    return policy_template


def rules_of(template_name: str, name: str) -> str:
    """Return a template's rules for a name. Raises BadTemplate."""
    policy_template = template(template_name)
    if policy_template.needs_name and not name:
        raise BadTemplate(f"{template_name} needs TemplateVariables with a name")
    if name and not policy_template.needs_name:
        raise BadTemplate(f"{template_name} takes no name: leave TemplateVariables out")
    return policy_template.rules(name)

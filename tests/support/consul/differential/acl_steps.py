"""Steps that grant permissions, or only test them."""

from tests.support.consul.differential.steps import AGENT, KEYS, NODES, SERVICES, Choices, Step

_NAMES = {
    "key": KEYS,
    "node": (*NODES, AGENT, "n"),
    "session": (*NODES, AGENT),
    "query": ("q0", "q"),
    "service": (*SERVICES, "web-sidecar-proxy"),
    "agent": (AGENT,),
}
_GUARDED = (
    "acl/tokens",
    "acl/policies",
    "acl/roles",
    "acl/token/self",
    "acl/auth-methods",
    "agent/self",
    "agent/metrics",
    "operator/raft/configuration",
    "operator/autopilot/configuration",
    "connect/ca/configuration",
)


def grant(draw: Choices, holder: str) -> Step:
    """Replace the policy and the identities of the ``token`` or its ``role``."""
    singletons = draw.few(["operator", "acl"] + ["mesh"] * (not draw.is_old))
    rules = [f'{resource} = "{draw.pick("read", "write", "deny")}"' for resource in singletons]
    for resource, names in _NAMES.items():
        rules += [
            _rule(draw, resource, draw.pick("", "_prefix"), draw.spelled(draw.choice(names)))
            for _ in range(draw.pick(0, 0, 1, 2))
        ]
        if draw.random() < 0.5:
            rules.append(_rule(draw, resource, "_prefix", ""))
    body = {"Rules": "\n".join(rules), **draw.some(0.2, ServiceIdentities=[{"ServiceName": draw.choice(SERVICES)}])}
    if not draw.is_old:
        identity = {"NodeName": draw.pick(*NODES, AGENT), "Datacenter": draw.pick("dc1", "dc1", "dc2")}
        body |= draw.some(0.2, NodeIdentities=[identity])
    return Step("grant", "GRANT", holder, body)


def _rule(draw: Choices, resource: str, suffix: str, name: str) -> str:
    fields = {"policy": draw.pick("read", "write", "write", "deny", "list" if resource == "key" else "read")}
    if resource == "service":
        fields |= draw.some(0.4, intentions=draw.pick("read", "write", "deny"))
    text = " ".join(f'{field} = "{level}"' for field, level in fields.items())
    return f'{resource}{suffix} "{name}" {{ {text} }}'


def guarded(draw: Choices) -> Step:
    """Only the verdict is compared, because the contents are each product's own."""
    path = draw.pick(*_GUARDED, "agent/host", "agent/connect/ca/leaf/" + draw.name())
    return Step("verdict " + path.split("leaf")[0], "GET", path)

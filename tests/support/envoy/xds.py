"""Snapshots for xDS tests, and an evaluator for Envoy's RBAC rules."""

import functools
from typing import Any

import re2

from node.api.envoy import rbac
from node.api.envoy.snapshot import Snapshot
from proxy.authz.request import Request
from raftstate.model.proxy.sidecar import Endpoint, SidecarSelf, SidecarUpstream
from raftstate.model.rows.certificates import Leaf
from raftstate.model.rows.intention import Intention
from raftstate.model.values.identity import Identity

DOMAIN = "mesh.consul"


def make_snapshot(*intentions: Intention, **more: Any) -> Snapshot:
    """Return the snapshot of a sidecar of ``backend``/``backend-1`` with one upstream."""
    own = SidecarSelf(
        proxy_id="backend-1-sidecar-proxy",
        service="backend",
        service_id="backend-1",
        node="n1",
        datacenter="dc1",
        trust_domain=DOMAIN,
        public_address="127.0.0.1",
        public_port=20000,
        local_address="127.0.0.1",
        local_port=9000,
        protocol=more.pop("protocol", "tcp"),
    )
    leaf = Leaf("01:02", "CERT", "KEY", "backend", "spiffe://x", "", "")
    sections: dict[str, Any] = {
        "self": own,
        "leaf": leaf,
        "roots": ("ROOT",),
        "intentions": intentions,
        "default_allow": False,
        "revocations": (),
        "upstreams": (upstream(),),
    }
    return Snapshot(**{**sections, **more})


def upstream(name: str = "db", protocol: str = "tcp", *instances: str) -> SidecarUpstream:
    """Return an upstream with instances."""
    endpoints = tuple(Endpoint("n2", "10.0.0.2", 20000 + i, name, one) for i, one in enumerate(instances))
    return SidecarUpstream(name, name, "127.0.0.1", 21000, protocol, endpoints)


def admits(policies: dict[str, Any], source: Identity, request: Request | None = None) -> bool:
    """Evaluate an RBAC filter with the action ALLOW."""
    return any(
        any(_permitted(rule, request) for rule in policy["permissions"])
        and any(_is(rule, source) for rule in policy["principals"])
        for policy in policies.values()
    )


def _is(rule: dict[str, Any], source: Identity) -> bool:
    (kind, value), *_ = rule.items()
    if kind == "any":
        return bool(value)
    if kind == "and_ids":
        return all(_is(one, source) for one in value["ids"])
    if kind == "or_ids":
        return any(_is(one, source) for one in value["ids"])
    if kind == "not_id":
        return not _is(value, source)
    if kind == "authenticated":
        uri = f"spiffe://{DOMAIN}/ns/default/dc/dc1/svc/{source.service}"
        name = value["principal_name"]
        return bool(name["exact"].lower() == uri.lower() if name.get("ignore_case") else name["exact"] == uri)
    assert kind == "filter_state", kind
    shown = {rbac.SUBJECT_KEY: rbac.subject(source.service, source.instance), rbac.SERIAL_KEY: source.serial}
    return _text(value["string_match"], shown[value["key"]])


def _permitted(rule: dict[str, Any], request: Request | None) -> bool:
    (kind, value), *_ = rule.items()
    if kind == "any":
        return bool(value)
    if kind == "and_rules":
        return all(_permitted(one, request) for one in value["rules"])
    if kind == "or_rules":
        return any(_permitted(one, request) for one in value["rules"])
    if kind == "not_rule":
        return not _permitted(value, request)
    assert request is not None, f"{kind} needs a request"
    if kind == "sourced_metadata":
        key, *rest = (item["key"] for item in value["metadata_matcher"]["path"])
        stored = functools.reduce(lambda found, name: (found or {}).get(name), rest, _stored(request, key))
        return stored is not None and _value(value["metadata_matcher"]["value"], stored)
    assert kind == "header", kind
    if value["name"] == ":method":
        return _text(value["string_match"], request.method)
    given = _values(request, value["name"])
    return bool(given) if value.get("present_match") else any(_text(value["string_match"], one) for one in given)


def _stored(request: Request, key: str) -> Any:
    """Return what `node.api.envoy.request_view` stores for ASCII text. Tests with a real Envoy run its code."""
    if key == "path":
        paths = zip((request.path, request.bare_path or request.path), request.encoded_paths(), strict=True)
        full, bare = ({"text": path, "narrow": path, "encoded": encoded} for path, encoded in paths)
        return None if request.ambiguity else {"known": True, "full": full, "bare": bare}
    values = list(dict.fromkeys(map(bytes.decode, request.values(key.removeprefix("header ").encode()))))
    if not values:
        return {"known": True}
    elements = values + [part.strip() for value in values for part in value.split(",")]
    form = {"elements": elements, "lines": "\n".join([*values, ""])}
    if len(values) <= 2:
        form |= {"first": values[0], "last": values[-1]}
    return {"known": True, "present": True, "text": form, "narrow": form}


def _value(match: dict[str, Any], stored: Any) -> bool:
    if "list_match" in match:
        return any(_value(match["list_match"]["one_of"], item) for item in stored)
    return stored is True if "bool_match" in match else _text(match["string_match"], stored)


def _values(request: Request, name: str) -> list[str]:
    return [text.decode("latin-1") for key, text in request.headers.fields() if key.decode() == name]


def _text(match: dict[str, Any], text: str) -> bool:
    (kind, value), *_ = match.items()
    if match.get("ignore_case"):
        return _text({kind: value.lower()}, text.lower())
    if kind == "suffix":
        return text.endswith(value)
    if kind == "exact":
        return bool(text == value)
    if kind == "prefix":
        return text.startswith(value)
    if kind == "contains":
        return value in text
    assert kind == "safe_regex", kind
    return _regex(value["regex"]).fullmatch(text.encode("latin-1")) is not None


@functools.cache
def _regex(pattern: str) -> Any:
    options = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1
    return re2.compile(pattern.encode(), options)

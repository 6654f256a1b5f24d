"""The configuration keys in the manual's code spans and examples exist.

Examples and dotted keys are checked against the schemas. A lone name has no context, so it may also be any other name
that the product reads or writes, such as a field of the API.
"""

import json
import re
import textwrap
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import pytest
from markdown_it import MarkdownIt

from cli.terminal.input.hcl_entry import hcl_to_dict
from node.config import settings, workloads
from node.config.consul.definitions import read_checks, read_services
from node.config.consul.keys import KEYS, OLD_NAMES, TABLES
from node.config.consul.merge import merge
from node.config.consul.parsed_config import classify_keys
from node.config.definitions.services_and_checks import ServiceDefinition
from node.config.file import read_tables
from node.config.reader import settings_of
from node.errors import ConfigErrors
from raftstate.acl.hcl import BadSyntax
from raftstate.entries.kinds import KINDS
from raftstate.entries.schema import BadEntry, type_info_of
from raftstate.entries.spelling import normalize_keys

ROOT = Path(__file__).resolve().parents[2]
TEST_GUIDES = (ROOT / "TESTING.md", ROOT / "tests/support/README.md")
PAGES = sorted([ROOT / "README.md", *TEST_GUIDES, *(ROOT / "docs").rglob("*.md")])
SECTIONS: dict[str, type[msgspec.Struct]] = {
    "cluster": settings.ClusterConfig,
    "raft": settings.RaftTimings,
    "limits": settings.Limits,
    "liveness": settings.Liveness,
    "dns": settings.DnsSettings,
    "federation": settings.FederationSettings,
    "consul_fallback": settings.ConsulFallbackSettings,
    "request_limits": settings.RequestLimits,
    "history": settings.HistorySettings,
    "audit_log": settings.AuditLogSettings,
    "log": settings.LogSettings,
    "join": settings.JoinSettings,
    "mesh": workloads.MeshFiles,
    "nodes.NAME": settings.NodeConfig,
    "services.NAME": workloads.ServiceConfig,
    "gateways.NAME": workloads.GatewayConfig,
}
TOML_KEYS = {f"{section}.{key}" for section, struct in SECTIONS.items() for _, key, _, _ in settings_of(struct)}
AGENT_KEYS = {*TOML_KEYS, *SECTIONS, *KEYS, *OLD_NAMES, *TABLES}
FILE_OR_HOST = re.compile(r".*\.(toml|key|pem|json|hcl|ya?ml|py|md|service|consul|com|example|internal)")
HEREDOC = re.compile(r"<<-?\s*'?(\w+)'?[^\n]*\n(.*?)^\1$", re.MULTILINE | re.DOTALL)

OTHER_NAMES = {
    "aiohttp": "Server.request_handler",
    "cloud APIs": "RequestExpired invalid_grant",
    "Compose": "container_name network_mode",
    "consul-esm": "critical_threshold enable_agentless external_node_meta https_ca_file node_reconnect_timeout "
    "passing_threshold",
    "Consul's Envoy": "EnvoyClusterJSON EnvoyListenerJSON local_agent",
    "Envoy": "ext_authz shadow_denied",
    "Envoy's metrics": "envoy_cluster_name envoy_cluster_upstream_rq_total upstream_api consul_source_service "
    "envoy_cluster_default_default_dc1_upstream_rq_total consul_destination_service consul_upstream_service",
    "Gateway API": "RequestHeaderModifier ResponseHeaderModifier",
    "HTTP headers": "X_HTTP_Method x_role",
    "Kubernetes Services": "orders_shop",
    "Linux": "nft_log nft_socket nft_tproxy",
    "nginx": "auth_request",
    "Nomad": "cni_path grpc_ca_file kill_timeout raw_exec shutdown_delay sidecar_task",
    "OpenSSL": "system_default",
    "peerings and prepared queries": "Remote.TrustDomain Service.Peer",
    "Prometheus alerts": "LictorCallersThrottled LictorLeaderChanges LictorServerStalls "
    "LictorCaNotRotated LictorCaRotationAhead LictorOldCaExpires",
    "simulation steps": "check_decades check_long_outage check_wrong_boots",
    "test helpers": "in_socket_time in_virtual_time",
    "systemd": "CapabilityBoundingSet PrivateNetwork RequiresMountsFor RestrictAddressFamilies RestrictNamespaces",
}
"""Names in the manual that look like keys, but belong to another product or API."""


def _fields(info: Any) -> dict[str, Any]:
    """Return the fields of a type, looking through lists, maps and unions."""
    if isinstance(info, msgspec.inspect.StructType):
        return {field.encode_name: field.type for field in info.fields}
    inner = [getattr(info, name, None) for name in ("type", "item_type", "value_type")]
    return {k: v for part in (*inner, *getattr(info, "types", ())) if part for k, v in _fields(part).items()}


def _folded(name: str) -> str:
    return name.replace("_", "").lower()


@cache
def _field_paths() -> set[str]:
    """Return the folded paths in configuration entries and service definitions, starting at any depth."""

    def paths(info: Any, above: tuple[str, ...]) -> Iterator[str]:
        for name, inner in _fields(info).items():
            path = (*above, _folded(name))
            yield from (".".join(path[start:]) for start in range(len(path)))
            if above.count(path[-1]) < 2:  # a service definition can contain another
                yield from paths(inner, path)

    schemas = [ServiceDefinition, *(kind.schema for kind in KINDS.values())]
    return {path for schema in schemas for path in paths(msgspec.inspect.type_info(schema), ())}


@cache
def _modules() -> list[str]:
    packages = ("cli", "node", "proxy", "raftstate", "benchmarks", "packaging/plugins")
    return [path.read_text() for package in packages for path in (ROOT / package).rglob("*.py")]


@cache
def _source() -> str:
    return "\n".join(_modules())


@cache
def _code_names() -> set[str]:
    return {*re.findall(r"\w+", _source()), *(path.stem for path in ROOT.glob("[a-z]*/**/*.py"))}


@cache
def _public_names() -> set[str]:
    """Return the keys, the words in the source's strings, and the names that users can see of its classes' fields."""
    # Each module is searched alone, so that quotes within a pattern cannot hide the strings of other modules.
    strings = [text for module in _modules() for text in re.findall(r'""".*?"""|"[^"\n]*"', module, re.DOTALL)]
    declared = set(re.findall(r"^    (\w+): ", _source(), re.MULTILINE))
    names = {*re.findall(r"\w+", " ".join([*strings, *AGENT_KEYS])), *declared}
    names |= {path.stem for path in (ROOT / "benchmarks").glob("*.py")} | set(map(_folded, declared))
    renamed = {field.name for struct in SECTIONS.values() for field, *_ in settings_of(struct)}
    return names - (renamed - {key.rpartition(".")[2] for key in AGENT_KEYS})


def _exists(span: str, *, names_code: bool) -> bool:
    """Return false if a code span looks like a key, with or without a value, and there is no such key."""
    found = re.fullmatch(r"(?:\[([a-z][\w.-]*)\] ?)?([A-Za-z][\w.]*)?(?: ?=.*|: .*)?", re.sub(r"\[\d*\]", "", span))
    name = ".".join(filter(None, found.groups())) if found else ""
    name = re.sub(r"^(nodes|services|gateways)\.[\w-]+", r"\1.NAME", name)
    first, dot, _ = name.partition(".")
    if (
        not found
        or FILE_OR_HOST.fullmatch(name)
        or re.match(r"[A-Z]+([._]|$)(?![A-Z][a-z])", name)
        or name in AGENT_KEYS
    ):
        return True
    if any(name in names.split() for names in OTHER_NAMES.values()):
        return True
    if found[1]:
        return False
    if dot and any(key.startswith(f"{first}.") for key in AGENT_KEYS):
        is_map_entry = any(name.startswith(f"{key}.") for key in KEYS if KEYS[key].kind in ("map", "tables", "any"))
        return is_map_entry or _folded(name) in _field_paths() or f'"{name}"' in _source()
    if dot and first[0].isupper() and _folded(first) in _field_paths():
        path = _folded(re.sub(r"\b(Config|Meta)\..*", r"\1", name))  # these have keys of any name
        return path in _field_paths() or f'"{name}"' in _source()
    if re.fullmatch(r"[a-z][a-z0-9]*(_[a-z0-9]+)+|[A-Z]\w*[a-z]\w*", name) and re.search("_|[A-Z].*[A-Z]", name):
        is_metric = name.startswith(("lictor_", "consul_"))  # test_docs.py checks those
        spellings = {name, _folded(name)} if name[0].isupper() else {name}
        return is_metric or bool(spellings & _public_names()) or (names_code and name in _code_names())
    return True


def _entry_problems(entry: dict[str, Any], kind: str) -> list[str]:
    try:
        body = {key: value for key, value in entry.items() if key not in ("Kind", "Name")}
        normalize_keys(body, type_info_of(KINDS[kind].schema), kind, "example")
    except BadEntry as error:
        return [str(error)]
    return []


def _document_problems(document: Any) -> Iterator[str]:
    """Check the configuration entries in a document of any format."""
    if isinstance(document, dict) and document.get("Kind") in KINDS and "ID" not in document:
        yield from _entry_problems(document, document["Kind"])
    elif isinstance(document, dict | list):
        for inner in document.values() if isinstance(document, dict) else document:
            yield from _document_problems(inner)


def _paths(value: Any, prefix: str = "") -> Iterator[str]:
    for item in value if isinstance(value, list) else [value]:
        for key, inner in item.items() if isinstance(item, dict) else ():
            yield (path := prefix + _folded(key))
            if key not in ("config", "meta"):
                yield from _paths(inner, f"{path}.")


def _hcl_problems(document: dict[str, Any]) -> Iterator[str]:
    if "Kind" in document and document["Kind"] not in KINDS:
        yield f"unknown kind {document['Kind']}"
    elif document.keys() & {"Kind", "ConfigEntries", "Intentions", "KV", "Policies", "Roles"}:
        yield from _document_problems(document)
    elif any(key[0].isupper() for key in document):  # a part of an entry
        yield from min((_entry_problems(document, kind) for kind in KINDS), key=len)
    elif document and all(_folded(key) in _field_paths() and key not in AGENT_KEYS for key in document):
        yield from (path for path in _paths(document) if path not in _field_paths())  # a part of a service definition
    elif not re.search(r"'(policy|job|group|task|resource|provider|env|sidecar_\w+|gateway)':", str(document)):
        parsed = classify_keys(merge([document]))
        list(read_services(parsed)), list(read_checks(parsed))
        yield from parsed.problems


def _example_problems(text: str, language: str) -> Iterator[str]:
    """Check an example. One without a language is checked in the format that it can be parsed as, if any."""
    try:
        if language == "toml" or (not language and re.match(r"\[[a-z][\w.-]*\]", text)):
            read_tables(tomllib.loads(text), ROOT / "cluster.toml")
        elif language == "json" or (not language and text.startswith("{")):
            yield from _document_problems(json.loads(text))
        elif language == "hcl" or (not language and re.match(r"\w+( += | \{)", text)):
            yield from _hcl_problems(hcl_to_dict(text))
    except ConfigErrors as error:  # an excerpt may lack what a whole file needs
        yield from (line.strip() for line in str(error).splitlines() if "unknown key" in line)
    except (BadSyntax, ValueError) as error:
        if language and not re.search(r"…|\.\.\.|^(job|group|resource|provider) ", text, re.MULTILINE):
            yield f"{text.splitlines()[0]}: {error}"
    for _, body in HEREDOC.findall(text):
        yield from _example_problems(textwrap.dedent(body), "")


def problems(page: str, *, names_code: bool = False) -> list[str]:
    """Return the keys in a page that do not exist. With `names_code`, it may also name the source's identifiers."""
    found: list[str] = []
    for token in MarkdownIt("commonmark").enable("table").parse(page):
        if token.type in ("fence", "code_block"):
            found += _example_problems(token.content, token.info)
        spans = (child.content for child in token.children or () if child.type == "code_inline")
        found += (span for span in spans if not _exists(span, names_code=names_code))
    return found


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_named_keys_exist(page: Path) -> None:
    is_for_developers = page.parent.name == "design" or page in TEST_GUIDES
    names_code = is_for_developers or page.name in ("architecture.md", "filters.md", "pytest.md")
    assert problems(page.read_text(), names_code=names_code) == [], "fix the name, or add it to OTHER_NAMES"


@pytest.mark.parametrize(
    ("page", "right", "wrong"),
    [
        ("| An upload stalls | `limits.KEY`, 30 s by default |", "http_body_timeout", "http_body_timeout_s"),
        ('`KEY = "30s"`', "http_body_timeout", "http_body_timeout_s"),
        ("`[KEY] node_ttl`", "liveness", "raft"),
        ("`[KEY]`", "nodes.server-1", "node"),
        ("`acl.tokens.KEY`", "agent", "enabled"),
        ("`KEY`", "retry_join_wan", "retry_wan_join"),
        ("`KEY`", "MaxInboundConnections", "MaxIncomingConnections"),
        ("`Routes[].Match.HTTP.KEY`", "PathPrefix", "Weight"),
        ("```toml\n[dns]\nKEY = true\n```", "only_passing", "acl_enabled"),
        ("    [cluster]\n    KEY = true", "acl_enabled", "acls"),
        ("```hcl\nports { KEY = 8502 }\n```", "grpc", "xds"),
        ('```hcl\nservice { name = "a"\nKEY = 80 }\n```', "port", "prot"),
        ('```hcl\nKind = "KEY"\nName = "a"\n```', "service-router", "service-route"),
        ('```hcl\nKind = "service-splitter"\nSplits = [{ KEY = 100 }]\n```', "Weight", "Percent"),
        ('```hcl\nLoadBalancer { KEY = "random" }\n```', "Policy", "Protocol"),
        ('```json\n{"Kind": "service-defaults", "KEY": "http"}\n```', "Protocol", "Policy"),
        ('```sh\ncat <<EOF\nKind = "service-defaults"\nKEY = "http"\nEOF\n```', "Protocol", "Policy"),
    ],
)
def test_a_wrong_key_is_found(page: str, right: str, wrong: str) -> None:
    assert problems(page.replace("KEY", right)) == []
    assert problems(page.replace("KEY", wrong)) != []

"""Consul's flags and files as an addition to a ``cluster.toml``, without Consul's defaults. Pure."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from node.config.consul.agent import ConsulAgent
from node.config.consul.host import Host
from node.config.consul.merge import merge
from node.config.consul.parsed_config import classify_keys
from node.config.consul.translate import translate
from node.config.resolve import Configuration, flattened
from node.config.settings import ANY_ADDRESS
from node.errors import ConfigErrors

_ENROLLMENT_KEYS = (
    *("node_name", "node_id", "server", "bootstrap", "data_dir", "datacenter", "encrypt", "join_token_file"),
    *("ports.serf_lan", "acl.tokens.initial_management", "auto_encrypt.", "tls.internal_rpc."),
    *("retry_join_wan", "start_join_wan"),
)
"""The prefixes of the keys that decide who a node is, and how it proves that."""
_OUTGOING_KEYS = (
    "tls.defaults.verify_outgoing",
    "tls.internal_rpc.verify_outgoing",
    "tls.defaults.verify_server_hostname",
)
"""These hold anyway, because such a node knows its servers' CA from its files or its token."""
_REASON = "this node's identity and credentials come from its cluster.toml or its join token"


def translate_overlay(config: Mapping[str, Any], base: Configuration, host: Host) -> ConsulAgent:
    """Translate a merged configuration, with only the settings that it sets or implies. Raises ConfigErrors."""
    parsed = classify_keys(config)
    given = list(filter(parsed.is_set, parsed.values))
    refused = [key for key in given if key.startswith(_ENROLLMENT_KEYS) and key not in _OUTGOING_KEYS]
    if problems := [f"{key}: cannot be used here: {_REASON}" for key in refused]:
        raise ConfigErrors("the configuration", problems)
    context = _context(base)
    without = translate(context, host)
    if "acl.default_policy" in given:  # the context would take precedence over the older names of these two keys
        del context["acl"]["default_policy"]
    if "primary_datacenter" in given:
        del context["primary_datacenter"]
    agent = translate(merge([context, _without_blanks(config)]), host)
    if agent.own_https_certificate:
        raise ConfigErrors("the configuration", ["ports.https: needs tls.https.cert_file and key_file"])
    defaults = flattened(without.tables)
    values = {
        key: value
        for key, value in flattened(agent.tables).items()
        if agent.origins[key] in given or defaults.get(key) != value
    }
    if values.get("node.bind_address", "::") not in ANY_ADDRESS and "advertise_addr" not in given:
        values["node.advertise_address"] = values["node.bind_address"]
    added_warnings = [text for text in agent.warnings if text not in without.warnings]
    warnings = tuple(text for text in added_warnings if not text.startswith(_OUTGOING_KEYS))
    tables: dict[str, dict[str, Any]] = {}
    for key, value in values.items():
        table, _, name = key.partition(".")
        tables.setdefault(table, {})[name] = value
    chosen = frozenset(agent.origins[key] for key in values)
    return replace(agent, tables=tables, given=chosen, warnings=warnings, log_level=parsed.text("log_level"))


def _without_blanks(table: Mapping[str, Any]) -> dict[str, Any]:
    """Drop empty strings, which would replace the context with Consul's defaults, such as "allow"."""
    kept = {key: value for key, value in table.items() if value != ""}
    return kept | ({"acl": _without_blanks(kept["acl"])} if isinstance(kept.get("acl"), Mapping) else {})


def _context(base: Configuration) -> dict[str, Any]:
    """Return the keys on which the meaning of others depends. The translation needs some address and credential."""
    cluster = base.cluster
    return {
        "node_name": base.node.name,
        "server": base.node.is_server,
        "data_dir": str(cluster.host_directory),
        "datacenter": cluster.datacenter,
        "primary_datacenter": cluster.primary_datacenter,
        "acl": {"enabled": cluster.acl_enabled, "default_policy": cluster.acl_default_policy},
        "default_intention_policy": cluster.default_intention_policy,
        "ports": {"http": base.node.http_port, "grpc": base.node.grpc_port},
        "addresses": {"http": "127.0.0.1 unix://socket" if base.node.http_socket and not base.node.http_port else ""},
        "advertise_addr": "127.0.0.1",
        "join_token_file": "unused",
    }

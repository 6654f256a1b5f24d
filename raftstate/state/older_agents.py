"""What the agents of release 0.5.0 get in place of some subscriptions.

They ignore external authorization, so their proxies must deny all calls to a service that has it. They also ignore
the ``TLS`` of an ``api-gateway``, whose listeners would then accept plaintext.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from raftstate.entries.extensions import external_authz_of
from raftstate.entries.kinds.api_gateway import API_GATEWAY, GatewayEntry
from raftstate.entries.permissive import is_permissive
from raftstate.entries.unsupported import is_non_default
from raftstate.model.proxy.external_authz import denial_of_all
from raftstate.model.proxy.permissive import STRICT
from raftstate.model.rows.intention import AUDIT, ENFORCE, MODE_KEY
from raftstate.state import config_entries, intentions
from raftstate.state.result import ReadResult
from raftstate.state.store import Store


def substitute(query: str, params: Mapping[str, Any]) -> str:
    """Return the query that serves an older agent's subscription. It has the same parameters."""
    if query == "intentions.match" and params.get("by") == "destination":
        return "older_agents.intentions"
    if query == "intentions.peers":
        return "older_agents.peer_intentions"
    if query == "config.get" and params.get("kind") == "service-defaults":
        return "older_agents.defaults"
    if query == "config.get" and params.get("kind") == API_GATEWAY.name:
        return "older_agents.gateway"
    return query


def local_intentions(store: Store, by: str, name: str, instance: str = "") -> ReadResult:
    """Like ``intentions.match``."""
    denial = denial_of_all(name)
    return _replaced_if_protected(store, name, intentions.match(store, by, name, instance), [denial])


def peer_intentions(store: Store, name: str, instance: str = "", unexported: bool = False) -> ReadResult:
    """Like ``intentions.peers``."""
    return _replaced_if_protected(store, name, intentions.of_peers(store, name, instance, unexported), [])


def service_defaults(store: Store, kind: str, name: str) -> ReadResult:
    """Like ``config.get``, but without audit mode and permissive mTLS, which would let denied calls through."""
    result = config_entries.get(store, kind, name)
    entries = result.value, config_entries.get(store, "proxy-defaults", "global").value
    strict = result.value
    if is_permissive(*entries) or any(map(_audits, entries)):
        entry = result.value or {"Kind": kind, "Name": name}
        strict = {**entry, "MutualTLSMode": STRICT, "Meta": {**(entry.get("Meta") or {}), MODE_KEY: ENFORCE}}
    return _replaced_if_protected(store, name, result, strict)


def api_gateway(store: Store, kind: str, name: str) -> ReadResult:
    """Like ``config.get``, but with the gateway's TLS settings on each listener."""
    result = config_entries.get(store, kind, name)
    if result.value is None or not is_non_default(result.value.get("TLS"), ()):
        return result
    listeners = msgspec.convert(result.value, GatewayEntry).served_listeners
    return store.result({**result.value, "Listeners": msgspec.to_builtins(listeners)}, *result.watch)


def _audits(entry: Mapping[str, Any] | None) -> bool:
    return entry is not None and (entry.get("Meta") or {}).get(MODE_KEY) == AUDIT


def _replaced_if_protected(store: Store, service: str, result: ReadResult, replacement: Any) -> ReadResult:
    defaults = config_entries.get(store, "service-defaults", service)
    proxy_defaults = config_entries.get(store, "proxy-defaults", "global")
    is_protected = external_authz_of(service, defaults.value, proxy_defaults.value)
    watch = dict.fromkeys((*result.watch, *defaults.watch, *proxy_defaults.watch))
    return store.result(replacement if is_protected else result.value, *watch)

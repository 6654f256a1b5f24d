"""Makes Envoy remove claim headers that a caller is not trusted to send, as a Lictor sidecar does. Pure.

This requires Lua: Envoy's header filters cannot both depend on the caller's identity and treat ``_`` as ``-``. The
``jwt_authn`` filter removes its own providers' claim headers from every request. A gateway's claim headers are
therefore saved before that filter and restored after it, unless it has set them from a JWT.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from node.xds import types
from node.xds.snapshot import Snapshot
from node.xds.types import Rule

_REMOVE = """
local protected, gateways = %s, %s
function envoy_on_request(handle)
  local tls = handle:streamInfo():downstreamSslConnection()
  local uri = tls and tls:uriSanPeerCertificate()[1] or ""
  local allowed = gateways[(uri:match("/svc/([^/]+)$") or ""):lower()] or {}
  local headers, forged, saved = handle:headers(), {}, {}
  for name, value in pairs(headers) do
    local folded = name:gsub("_", "-")
    if protected[folded] then
      if allowed[folded] then saved[name] = value else forged[name] = true end
    end
  end
  for name in pairs(forged) do headers:remove(name) end
  for name, value in pairs(saved) do handle:streamInfo():dynamicMetadata():set("lictor.claims", name, value) end
end
"""
_RESTORE = """
function envoy_on_request(handle)
  local headers = handle:headers()
  for name, value in pairs(handle:streamInfo():dynamicMetadata():get("lictor.claims") or {}) do
    if headers:get(name) == nil then headers:add(name, value) end
  end
end
"""


def verified_here(snapshot: Snapshot) -> set[str]:
    """Return the claim headers of the providers that the service's intentions require."""
    return {name for one in snapshot.jwt_providers for name in one.forwarding.header_names}


def protected(snapshot: Snapshot) -> set[str]:
    """Return the claim headers of all providers that protect the service."""
    return verified_here(snapshot).union(snapshot.trust.claim_headers if snapshot.trust is not None else ())


def filters(snapshot: Snapshot) -> dict[str, Rule]:
    """Return the configurations of the filters that are needed, by name."""
    found: dict[str, Rule] = {}
    if names := protected(snapshot):
        gateways = snapshot.trust.gateways if snapshot.trust is not None else ()
        allowed = [(one.name.lower(), _set(own)) for one in gateways if (own := names & set(one.claim_headers))]
        found[types.REMOVE_CLAIMS] = _lua(_REMOVE % (_set(names), _table(allowed)))
    if verified_here(snapshot):
        found[types.RESTORE_CLAIMS] = _lua(_RESTORE)
    return found


def _lua(code: str) -> Rule:
    return {"@type": types.LUA_TYPE, "default_source_code": {"inline_string": code}}


def _set(names: Iterable[str]) -> str:
    return _table((name, "true") for name in sorted(names))


def _table(items: Iterable[tuple[str, str]]) -> str:
    return "{" + ", ".join(f"[{_string(key)}] = {code}" for key, code in items) + "}"


def _string(text: str) -> str:
    escaped = re.sub(rb"[^a-z0-9._-]", lambda found: b"\\%03d" % found[0][0], text.encode())
    return f'"{escaped.decode()}"'

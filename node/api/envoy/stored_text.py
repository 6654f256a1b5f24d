"""Matches text that a Lua filter has decoded and stored in a request's metadata. Pure.

Envoy's regular expressions read bytes, and the built-in proxy's read characters. Each text is also stored in
a *narrow* form, with one placeholder byte for each character beyond ASCII. An expression that does not tell such
characters apart matches that form exactly as the built-in proxy matches the text.
"""

from node.api.envoy.types import EnvoyConfig
from raftstate.model.values.byte_regex import BEYOND_ASCII, IGNORES_CASE, needs_unicode

NAMESPACE = "lictor.request"
LUA = r"""
local sequences = {
  "^[\194-\223].", "^\224[\160-\191].", "^[\225-\236\238\239]..", "^\237[\128-\159].",
  "^\240[\144-\191]..", "^[\241-\243]...", "^\244[\128-\143]..",
}
local function valid_start(bytes)
  for _, sequence in ipairs(sequences) do
    local character = bytes:match(sequence)
    if character then return character .. ("\127"):rep(#bytes - #character) end
  end
  return ("\127"):rep(#bytes)
end
local function text(bytes) return (bytes:gsub("[%z\128-\255][\128-\191]*", valid_start)) end
local function narrow(bytes) return (text(bytes):gsub("[\194-\244][\128-\191]*", "\127")) end
local function byte_of(digits) return string.char(tonumber(digits, 16)) end
local function decoded(bytes) return (bytes:gsub("%%(%x%x)", byte_of)) end
local function store(handle, key, value) handle:streamInfo():dynamicMetadata():set("lictor.request", key, value) end
"""
"""``text`` and ``narrow`` return the two forms. Both have the placeholder for each byte that is not valid UTF-8."""


def form_for(regex: str) -> str:
    """Return the form of a text that an expression is matched against."""
    return "text" if BEYOND_ASCII.search(regex) else "narrow"


def undecidable(regex: str) -> list[EnvoyConfig]:
    """Return matchers for the texts about which Envoy and the built-in proxy might disagree."""
    if needs_unicode(regex):
        return [matching(r"(?s).*[^\x00-\x7e].*")]
    if form_for(regex) == "text":
        return [{"contains": "\x7f"}]
    if IGNORES_CASE.search(regex):
        return [{"contains": "\N{KELVIN SIGN}"}, {"contains": "\N{LATIN SMALL LETTER LONG S}"}]
    return []


def matching(regex: str) -> EnvoyConfig:
    """Return the string matcher for an expression."""
    return {"safe_regex": {"regex": regex}}

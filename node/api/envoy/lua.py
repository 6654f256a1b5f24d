"""Lua literals, and the configuration of Envoy's Lua filter. Pure."""

import re
from collections.abc import Iterable

from node.api.envoy.types import LUA_TYPE, EnvoyConfig, typed


def filter_config(code: str) -> EnvoyConfig:
    """Return the configuration of a filter that runs ``code``."""
    return {"@type": LUA_TYPE, "default_source_code": {"inline_string": code}}


def code_of(config: EnvoyConfig) -> str:
    """Reverse `filter_config`; empty for a filter without code."""
    return str(config.get("default_source_code", {}).get("inline_string", ""))


def route_config(code: str) -> EnvoyConfig:
    """Return the part of a route configuration that gives a filter its code."""
    return typed("envoy.extensions.filters.http.lua.v3.LuaPerRoute", source_code={"inline_string": code})


def string(text: str) -> str:
    """Return a string literal."""
    escaped = re.sub(rb"[^a-z0-9._-]", lambda found: b"\\%03d" % found[0][0], text.encode())
    return f'"{escaped.decode()}"'


def array(items: Iterable[str]) -> str:
    """Return a table of these expressions."""
    return "{" + ", ".join(items) + "}"


def table(items: Iterable[tuple[str, str]]) -> str:
    """Return a table that maps names to expressions."""
    return array(f"[{string(key)}] = {code}" for key, code in items)


def set_of(names: Iterable[str]) -> str:
    """Return a table that maps each name to true."""
    return table((name, "true") for name in sorted(names))

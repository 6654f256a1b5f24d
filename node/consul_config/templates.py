"""Address templates in Consul's configuration. Pure.

Source: HashiCorp's go-sockaddr, package ``template``. A template is a source of addresses, then filters, and finally
``attr "address"`` for the first address or ``join "address" " "`` for all of them. All sources are supported, as are
``include``, ``exclude``, ``sort``, ``limit``, ``offset`` and ``unique``.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable

from node.consul_config.host import NETWORKS, HostAddress, Interfaces, addresses_of, within


class BadTemplate(ValueError):
    """The template cannot be parsed, or refers to something that does not exist."""


_TOKEN = re.compile(r'"((?:[^"\\]|\\.)*)"|`([^`]*)`|(\|)|([^\s|"`]+)')
_ESCAPE = re.compile(r"\\(.)")
_Found = list[HostAddress]

_ORDERS: dict[str, Callable[[HostAddress], object]] = {
    "address": lambda one: (one.address.version, int(one.address)),
    "default": lambda one: not one.interface.has_default_route,
    "name": lambda one: one.interface.name,
    "private": lambda one: not one.is_private,
    "size": lambda one: one.prefix_length,
    "type": lambda one: one.address.version,
}
_FLAGS_OF_INTERFACES = ("up", "broadcast", "loopback", "multicast", "point-to-point")
_FLAGS_OF_ADDRESSES: dict[str, Callable[[HostAddress], bool]] = {
    "forwardable": lambda one: one.is_forwardable,
    "global unicast": lambda one: (
        not (
            one.address.is_unspecified
            or one.address.is_loopback
            or one.address.is_multicast
            or one.address.is_link_local
        )
    ),
    "link-local unicast": lambda one: one.address.is_link_local,
    "loopback": lambda one: one.address.is_loopback,
    "multicast": lambda one: one.address.is_multicast,
    "unspecified": lambda one: one.address.is_unspecified,
}


def addresses_named(template: str, host: Interfaces) -> list[str]:
    """Return the addresses that a template, given without its braces, selects. Raises BadTemplate."""
    source, *steps = _steps(template)
    # A link-local IPv6 address cannot be bound without its interface.
    every = [one for one in addresses_of(host) if one.address.version == 4 or not one.address.is_link_local]
    match source:
        case [name] if name in _SOURCES:
            found = _SOURCES[name](every)
        case [name] if name in _OWN:
            found = _OWN[name](every)
        case ["GetInterfaceIP", name]:
            found = [one for one in _interface_addresses(every, name) if one.is_forwardable][:1]
        case ["GetInterfaceIPs", name]:
            found = _interface_addresses(every, name)
        case _:
            raise _not_supported(source)
    for step in steps:
        found = _filtered(found, step)
    return list(dict.fromkeys(str(one.address) for one in found))


def _steps(template: str) -> list[list[str]]:
    """Return the words of each step of a pipeline."""
    steps: list[list[str]] = [[]]
    for quoted, raw, pipe, word in _TOKEN.findall(template):
        if pipe:
            steps.append([])
        else:
            steps[-1].append(_ESCAPE.sub(r"\1", quoted) or raw or word)
    if not all(steps):
        raise BadTemplate(f"the template {template!r} has an empty step")
    return steps


def _not_supported(words: list[str]) -> BadTemplate:
    return BadTemplate(f"{' '.join(words)!r} in the template is not supported: specify the address directly")


# Sources


def _ordered(found: _Found, orders: str) -> _Found:
    """Sort addresses by several keys, the most significant first."""
    for order in reversed(orders.lower().split(",")):
        name = order.strip().lstrip("+-")
        if name not in _ORDERS:
            raise _not_supported(["sort", orders])
        found = sorted(found, key=_ORDERS[name], reverse=order.strip().startswith("-"))  # type: ignore[arg-type]
    return found


def _usable(every: _Found, *, private: bool) -> _Found:
    found = [one for one in every if one.is_forwardable and "up" in one.interface.flags and one.is_private == private]
    return _ordered(found, "default,type,size")


def _default(every: _Found) -> _Found:
    found = [one for one in every if one.interface.has_default_route]
    if not found:
        raise BadTemplate("this host has no default route: specify the address directly")
    return found


def _interface_addresses(every: _Found, name: str) -> _Found:
    """Return the addresses of the interface with this name; if there is none, treat the name as a pattern."""
    exact = [one for one in every if one.interface.name == name]
    return _ordered(exact or _filtered(every, ["include", "name", name]), "type,size")


_SOURCES: dict[str, Callable[[_Found], _Found]] = {
    "GetAllInterfaces": lambda every: every,
    "GetDefaultInterfaces": _default,
    "GetPrivateInterfaces": lambda every: _usable(every, private=True),
    "GetPublicInterfaces": lambda every: _usable(every, private=False),
}
_OWN: dict[str, Callable[[_Found], _Found]] = {
    "GetPrivateIP": lambda every: _usable(every, private=True)[:1],
    "GetPrivateIPs": lambda every: _ordered(
        [one for one in every if one.is_private and one.is_forwardable], "type,size"
    ),
    "GetPublicIP": lambda every: _usable(every, private=False)[:1],
    "GetPublicIPs": lambda every: _ordered([one for one in every if not one.is_private], "type,size"),
}


# Filters


def _filtered(found: _Found, words: list[str]) -> _Found:
    try:
        match words:
            case ["attr", "address"]:
                return found[:1]
            case ["join", "address", separator] if separator.isspace():
                return found
            case ["sort", orders]:
                return _ordered(found, orders)
            case ["limit", count]:
                return found[: int(count)]
            case ["offset", count]:
                return found[int(count) :]
            case ["unique", "name" | "address" as by]:
                keys = {(one.interface.name if by == "name" else one.address): one for one in reversed(found)}
                return [one for one in found if one in keys.values()]
            case ["include" | "exclude" as action, by, pattern] if chosen := _SELECTORS.get(by.lower()):
                return [one for one in found if chosen(one, pattern) == (action == "include")]
    except (ValueError, re.error, KeyError):
        raise BadTemplate(f"cannot parse {' '.join(words)!r} in the template") from None
    raise _not_supported(words)


def _has_flag(one: HostAddress, pattern: str) -> bool:
    """Whether the interface has all of the interface flags, or the address has one of the address flags."""
    wanted = [flag.strip() for flag in pattern.lower().split("|")]
    if unknown := [flag for flag in wanted if flag not in (*_FLAGS_OF_INTERFACES, *_FLAGS_OF_ADDRESSES)]:
        raise BadTemplate(f"the template flag {unknown[0]!r} is not supported: specify the address directly")
    own = {flag for flag in wanted if flag in _FLAGS_OF_INTERFACES}
    if own and own <= one.interface.flags:
        return True
    return any(_FLAGS_OF_ADDRESSES[flag](one) for flag in wanted if flag in _FLAGS_OF_ADDRESSES)


def _has_type(one: HostAddress, pattern: str) -> bool:
    kinds = {"ip": (4, 6), "ipv4": (4,), "ipv6": (6,), "unix": ()}
    wanted = [kinds[kind] for kind in pattern.lower().split("|")]
    return any(one.address.version in versions for versions in wanted)


def _is_in_rfc_range(one: HostAddress, pattern: str) -> bool:
    return within(one.address, [network for number in pattern.split("|") for network in NETWORKS[number]])


def _is_in_network(one: HostAddress, pattern: str) -> bool:
    return within(one.address, [ipaddress.ip_network(text, strict=False) for text in pattern.split("|")])


_SELECTORS: dict[str, Callable[[HostAddress, str], bool]] = {
    "address": lambda one, pattern: re.search(pattern, str(one.address)) is not None,
    "flag": _has_flag,
    "flags": _has_flag,
    "name": lambda one, pattern: re.search(pattern, one.interface.name) is not None,
    "network": _is_in_network,
    "rfc": _is_in_rfc_range,
    "rfcs": _is_in_rfc_range,
    "size": lambda one, pattern: one.prefix_length == int(pattern),
    "type": _has_type,
}

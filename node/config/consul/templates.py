"""Address templates in Consul's configuration. Pure.

Source: HashiCorp's go-sockaddr, package ``template``. A template is a source of addresses, then filters, and finally
``attr "address"`` for the first address or ``join "address" " "`` for all of them. All sources are supported, as are
``include``, ``exclude``, ``sort``, ``limit``, ``offset`` and ``unique``.
"""

import ipaddress
import re
from collections.abc import Callable

from node.config.consul.host import NETWORKS, HostAddress, Interfaces, host_addresses, in_networks


class BadTemplate(ValueError):
    """The template cannot be parsed, or refers to something that does not exist."""


_TOKEN = re.compile(r'"((?:[^"\\]|\\.)*)"|`([^`]*)`|(\|)|([^\s|"`]+)')
_ESCAPE = re.compile(r"\\(.)")
_Addresses = list[HostAddress]

_SORT_KEYS: dict[str, Callable[[HostAddress], object]] = {
    "address": lambda item: (item.address.version, int(item.address)),
    "default": lambda item: not item.interface.has_default_route,
    "name": lambda item: item.interface.name,
    "private": lambda item: not item.is_private,
    "size": lambda item: item.prefix_length,
    "type": lambda item: item.address.version,
}
_INTERFACE_FLAGS = ("up", "broadcast", "loopback", "multicast", "point-to-point")
_ADDRESS_FLAGS: dict[str, Callable[[HostAddress], bool]] = {
    "forwardable": lambda item: item.is_forwardable,
    "global unicast": lambda item: (
        not (
            item.address.is_unspecified
            or item.address.is_loopback
            or item.address.is_multicast
            or item.address.is_link_local
        )
    ),
    "link-local unicast": lambda item: item.address.is_link_local,
    "loopback": lambda item: item.address.is_loopback,
    "multicast": lambda item: item.address.is_multicast,
    "unspecified": lambda item: item.address.is_unspecified,
}


def evaluate_template(template: str, host: Interfaces) -> list[str]:
    """Return the addresses that a template, given without its braces, selects. Raises BadTemplate."""
    source, *steps = _steps(template)
    # A link-local IPv6 address cannot be bound without its interface.
    candidates = [
        item for item in host_addresses(host) if item.address.version == 4 or not item.address.is_link_local
    ]
    match source:
        case [name] if name in _SOURCES:
            addresses = _SOURCES[name](candidates)
        case [name] if name in _IP_FUNCTIONS:
            addresses = _IP_FUNCTIONS[name](candidates)
        case ["GetInterfaceIP", name]:
            addresses = [item for item in _interface_addresses(candidates, name) if item.is_forwardable][:1]
        case ["GetInterfaceIPs", name]:
            addresses = _interface_addresses(candidates, name)
        case _:
            raise _not_supported(source)
    for step in steps:
        addresses = _apply_step(addresses, step)
    return list(dict.fromkeys(str(item.address) for item in addresses))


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


def _sorted_by(addresses: _Addresses, orders: str) -> _Addresses:
    """Sort addresses by several keys, the most significant first."""
    for order in reversed(orders.lower().split(",")):
        name = order.strip().lstrip("+-")
        if name not in _SORT_KEYS:
            raise _not_supported(["sort", orders])
        addresses = sorted(addresses, key=_SORT_KEYS[name], reverse=order.strip().startswith("-"))  # type: ignore[arg-type]
    return addresses


def _usable(candidates: _Addresses, *, private: bool) -> _Addresses:
    addresses = [
        item
        for item in candidates
        if item.is_forwardable and "up" in item.interface.flags and item.is_private == private
    ]
    return _sorted_by(addresses, "default,type,size")


def _default(candidates: _Addresses) -> _Addresses:
    addresses = [item for item in candidates if item.interface.has_default_route]
    if not addresses:
        raise BadTemplate("this host has no default route: specify the address directly")
    return addresses


def _interface_addresses(candidates: _Addresses, name: str) -> _Addresses:
    """Return the addresses of the interface with this name; if there is none, treat the name as a pattern."""
    exact = [item for item in candidates if item.interface.name == name]
    return _sorted_by(exact or _apply_step(candidates, ["include", "name", name]), "type,size")


_SOURCES: dict[str, Callable[[_Addresses], _Addresses]] = {
    "GetAllInterfaces": lambda candidates: candidates,
    "GetDefaultInterfaces": _default,
    "GetPrivateInterfaces": lambda candidates: _usable(candidates, private=True),
    "GetPublicInterfaces": lambda candidates: _usable(candidates, private=False),
}
_IP_FUNCTIONS: dict[str, Callable[[_Addresses], _Addresses]] = {
    "GetPrivateIP": lambda candidates: _usable(candidates, private=True)[:1],
    "GetPrivateIPs": lambda candidates: _sorted_by(
        [item for item in candidates if item.is_private and item.is_forwardable], "type,size"
    ),
    "GetPublicIP": lambda candidates: _usable(candidates, private=False)[:1],
    "GetPublicIPs": lambda candidates: _sorted_by([item for item in candidates if not item.is_private], "type,size"),
}


# Filters


def _apply_step(addresses: _Addresses, words: list[str]) -> _Addresses:
    try:
        match words:
            case ["attr", "address"]:
                return addresses[:1]
            case ["join", "address", separator] if separator.isspace():
                return addresses
            case ["sort", orders]:
                return _sorted_by(addresses, orders)
            case ["limit", count]:
                return addresses[: int(count)]
            case ["offset", count]:
                return addresses[int(count) :]
            case ["unique", "name" | "address" as by]:
                keys = {(item.interface.name if by == "name" else item.address): item for item in reversed(addresses)}
                return [item for item in addresses if item in keys.values()]
            case ["include" | "exclude" as action, by, pattern] if selector := _SELECTORS.get(by.lower()):
                return [item for item in addresses if selector(item, pattern) == (action == "include")]
    except ValueError, re.error, KeyError:
        raise BadTemplate(f"cannot parse {' '.join(words)!r} in the template") from None
    raise _not_supported(words)


def _has_flag(item: HostAddress, pattern: str) -> bool:
    """Whether the interface has all of the interface flags, or the address has one of the address flags."""
    flags = [flag.strip() for flag in pattern.lower().split("|")]
    if unknown := [flag for flag in flags if flag not in (*_INTERFACE_FLAGS, *_ADDRESS_FLAGS)]:
        raise BadTemplate(f"the template flag {unknown[0]!r} is not supported: specify the address directly")
    interface_flags = {flag for flag in flags if flag in _INTERFACE_FLAGS}
    if interface_flags and interface_flags <= item.interface.flags:
        return True
    return any(_ADDRESS_FLAGS[flag](item) for flag in flags if flag in _ADDRESS_FLAGS)


def _has_type(item: HostAddress, pattern: str) -> bool:
    kinds = {"ip": (4, 6), "ipv4": (4,), "ipv6": (6,), "unix": ()}
    version_sets = [kinds[kind] for kind in pattern.lower().split("|")]
    return any(item.address.version in versions for versions in version_sets)


def _is_in_rfc_range(item: HostAddress, pattern: str) -> bool:
    return in_networks(item.address, [network for number in pattern.split("|") for network in NETWORKS[number]])


def _is_in_network(item: HostAddress, pattern: str) -> bool:
    return in_networks(item.address, [ipaddress.ip_network(text, strict=False) for text in pattern.split("|")])


_SELECTORS: dict[str, Callable[[HostAddress, str], bool]] = {
    "address": lambda item, pattern: re.search(pattern, str(item.address)) is not None,
    "flag": _has_flag,
    "flags": _has_flag,
    "name": lambda item, pattern: re.search(pattern, item.interface.name) is not None,
    "network": _is_in_network,
    "rfc": _is_in_rfc_range,
    "rfcs": _is_in_rfc_range,
    "size": lambda item, pattern: item.prefix_length == int(pattern),
    "type": _has_type,
}

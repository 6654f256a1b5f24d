"""Restricts the key exchange of a TLS context to the mesh entry's ``ECDHCurves``.

Python sets a list of groups from 3.15 on. Before that, OpenSSL is called directly. Where that is impossible, Python
can still set one classical group, so the proxy offers the first in the list that works, and logs a warning.
"""

from __future__ import annotations

import functools
import logging
import platform
import ssl
from collections.abc import Sequence

from proxy.errors import BadConfiguration
from proxy.identity import openssl

log = logging.getLogger("lictor.proxy")

_SET_GROUPS_LIST = 92
"""From <openssl/ssl.h>."""
_CURVE_NAMES = {"X25519": "X25519", "P-256": "prime256v1", "P-384": "secp384r1", "P-521": "secp521r1"}
"""As ``set_ecdh_curve`` spells them."""


def restrict_groups(context: ssl.SSLContext, groups: Sequence[str]) -> None:
    """Allow only those of the groups that are available. Raises BadConfiguration if none is."""
    if not hasattr(context, "set_groups") and not openssl.is_callable():
        context.set_ecdh_curve(_single_curve(tuple(groups)))
        return
    available = [group for group in groups if _is_supported(group)]
    if not available or not _set_list(context, ":".join(available)):
        raise BadConfiguration(
            f"{ssl.OPENSSL_VERSION} supports none of the mesh entry's ECDHCurves ({', '.join(groups)}): add X25519"
        )


@functools.cache
def _is_supported(group: str) -> bool:
    return _set_list(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), group)


def _set_list(context: ssl.SSLContext, groups: str) -> bool:
    if not hasattr(context, "set_groups"):
        return openssl.control(context, _SET_GROUPS_LIST, data=groups.encode()) == 1
    try:
        context.set_groups(groups)
    except ssl.SSLError:
        return False
    return True


@functools.cache
def _single_curve(groups: tuple[str, ...]) -> str:
    python = f"this build of Python {platform.python_version()}"
    setting = f"the mesh entry's ECDHCurves ({', '.join(groups)})"
    remedy = "run the proxy from Lictor's packages, or on Python 3.15 or later"
    for group in groups:
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ecdh_curve(_CURVE_NAMES[group])
        except KeyError, ValueError, ssl.SSLError:
            continue
        if len(groups) > 1:
            log.warning("%s offers only %s of %s: %s", python, group, setting, remedy)
        return _CURVE_NAMES[group]
    raise BadConfiguration(f"{python} can select none of {setting}: {remedy}")

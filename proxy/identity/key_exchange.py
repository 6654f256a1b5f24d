"""Restricts the key exchange of a TLS context to the mesh entry's ``ECDHCurves``."""

import functools
import ssl
from collections.abc import Sequence

from proxy.errors import BadConfiguration


def restrict_groups(context: ssl.SSLContext, groups: Sequence[str]) -> None:
    """Allow only those of the groups that are available. Raises BadConfiguration if none is."""
    available = [group for group in groups if _is_supported(group)]
    if not available or not _set_list(context, ":".join(available)):
        raise BadConfiguration(
            f"{ssl.OPENSSL_VERSION} supports none of the mesh entry's ECDHCurves ({', '.join(groups)}): add X25519"
        )


@functools.cache
def _is_supported(group: str) -> bool:
    return _set_list(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), group)


def _set_list(context: ssl.SSLContext, groups: str) -> bool:
    try:
        context.set_groups(groups)
    except ssl.SSLError:
        return False
    return True

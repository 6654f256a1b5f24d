"""``${…}`` interpolation, as Consul supports it in prepared query templates and binding rules.

``$${`` is a literal ``${``. Only the expressions in Consul's documentation are supported; arithmetic is not.
"""

import re
from collections.abc import Callable

_PLACEHOLDER = re.compile(r"\$\$\{|\$\{([^{}]*)(\}?)")


class BadPlaceholder(ValueError):
    """A ``${…}`` that cannot be interpolated; the message quotes it."""


def fill(text: str, value_of: Callable[[str], str | None], known: str) -> str:
    """Replace each placeholder with its value. Raises BadPlaceholder if ``value_of`` returns None.

    ``known`` lists the supported expressions for the error message.
    """

    def value(match: re.Match[str]) -> str:
        if match[1] is None:
            return "${"
        replacement = value_of(match[1].strip()) if match[2] else None
        if replacement is None:
            raise BadPlaceholder(
                f"Bad format {match[0][:80]!r}: the supported ${{…}} expressions are {known or 'none'}"
            )
        return replacement

    return _PLACEHOLDER.sub(value, text)

"""The limits on a service's name and tags, and the feature level from which they are close to Consul's. Pure."""

import re
from collections.abc import Iterable, Iterator

TAGS_MAX = 4096
"""Each tag is indexed while a registration is applied."""
TAGS_BYTES_MAX = 256 * 1024
"""The size of all tags of an instance. It covers whatever the older limits allowed."""
OLDER_TAGS_MAX = 256
OLDER_TAG_CHARS_MAX = 255
"""The limits without the rule ``relaxes_names_and_tags``."""
_MESH_NAME = re.compile("[^:/]*")


def is_mesh_name(name: str) -> bool:
    """Whether a name lacks the separators of ``SERVICE:INSTANCE``, ``SERVICE/PORT`` and ``NAMESPACE/ACCOUNT``."""
    return _MESH_NAME.fullmatch(name) is not None


def mesh_names(names: Iterable[str]) -> Iterator[str]:
    """Yield the names for which `is_mesh_name` holds."""
    return filter(_MESH_NAME.fullmatch, names)


def on_one_line(text: str) -> str:
    """Return a text with spaces in place of its tabs and line breaks."""
    return text.replace("\t", " ").replace("\r", " ").replace("\n", " ")

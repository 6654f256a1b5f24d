"""The ACL tokens that a host keeps for its own use: one 0600 file each, in ``tokens`` in its data directory."""

import glob
import re
from collections.abc import Mapping
from pathlib import Path

from node.errors import NodeError
from node.host.directory import HostDirectory
from node.host.files import update_private
from node.host.stored_files import read_stored_text
lazy from node.host.paths import is_file

MANAGEMENT = "management"
DNS = "dns"
_FILE_NAME = "[A-Za-z0-9_][A-Za-z0-9_.-]{0,199}"
_TOKEN_NAME = re.compile(f"{MANAGEMENT}|{DNS}|(service|instance)/{_FILE_NAME}")


def file_name_problem(name: str) -> str:
    """Return why a service or instance cannot have a token file and a systemd unit; empty if it can."""
    if re.fullmatch(_FILE_NAME, name):
        return ""
    return f"{name[:80]!r} must consist of at most 200 letters, digits, underscores, dots and dashes"


def service_token(service: str) -> str:
    """Return the name of a service's token."""
    return f"service/{service}"


def instance_token(instance: str) -> str:
    """Return the name of the token that an instance's sidecar uses."""
    return f"instance/{instance}"


def token_path(directory: Path, name: str) -> Path:
    """Return a token's file. Raises NodeError for an invalid name."""
    if not _TOKEN_NAME.fullmatch(name):
        raise NodeError(f"{name[:80]!r} is not the name of a host's token")
    return HostDirectory(directory).tokens / name


def save_tokens(directory: Path, secrets: Mapping[str, str]) -> None:
    """Write tokens, given their secrets by name. Raises NodeError."""
    for name, secret in secrets.items():
        HostDirectory(directory).tokens.mkdir(mode=0o700, exist_ok=True)
        update_private(token_path(directory, name), f"{secret}\n".encode())


def read_token(directory: Path, name: str) -> str:
    """Return a token's secret; empty if the host does not have it. Raises Unreadable, Damaged."""
    file = token_path(directory, name)
    return read_stored_text(file, "Write the secret of a valid token into it") if is_file(file) else ""


def instances_with_tokens(directory: Path) -> list[str]:
    """Return the instances that ``lictor services add`` has given a sidecar of their own; none without access."""
    return sorted(glob.glob("*", root_dir=HostDirectory(directory).tokens / instance_token("")))

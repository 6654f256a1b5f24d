"""What commands use by default on a host that `lictor setup` has set up: its agent's address, and an ACL token."""

from __future__ import annotations

import os
from pathlib import Path

DATA_DIR = Path("/var/lib/lictor")
DATA_DIR_VARIABLE, TOKEN_VARIABLE = "LICTOR_DATA_DIR", "LICTOR_DEFAULT_TOKEN_FILE"
ADDRESS_FILE = "http-addr"


def data_dir() -> Path:
    """Return this host's data directory."""
    return Path(os.environ.get(DATA_DIR_VARIABLE) or DATA_DIR)


def agent_address(directory: Path | None = None) -> str:
    """Return the address of the agent that was set up; empty if there is none, or this user may not know."""
    try:
        return ((directory or data_dir()) / ADDRESS_FILE).read_text().strip()
    except (OSError, UnicodeDecodeError):
        return ""


def is_host_agent(address: str) -> bool:
    """Whether ``-http-addr``, which may be empty, selects the agent that was set up on this host."""
    return bool(own := agent_address()) and address.removeprefix("http://") in ("", own)


def default_token_file(address: str, *, instance: str = "", gateway: str = "") -> str:
    """Return the token file for a command that was given no token; empty for none.

    A proxy's unit names its own file, which may not exist. The host's tokens are sent only to the host's agent. The
    command that runs an instance's sidecar or a gateway prefers that proxy's token.
    """
    if TOKEN_VARIABLE in os.environ:
        candidates = [os.environ[TOKEN_VARIABLE]]
    elif is_host_agent(address):
        from node.host import host_tokens as tokens

        proxies = ((tokens.instance_token, instance), (tokens.service_token, gateway))
        names = [token_of(name) for token_of, name in proxies if not tokens.file_name_problem(name)]
        candidates = [str(tokens.token_path(data_dir(), name)) for name in (*names, tokens.MANAGEMENT, tokens.DNS)]
    else:
        return ""
    return next((path for path in candidates if os.access(path, os.R_OK)), "")

"""Lets a proxy that no supervisor has started record its runs where its agent finds them."""

import os
from pathlib import Path
from urllib.parse import quote

from node.host.directory import RECORDS_NAME
from node.host.process_state.records import RECORDER
from node.processes.sidecar.startup import Startup


def record_start(startup: Startup, name: str, token_file: str = "") -> None:
    """Begin the record, if the agent's directory exists here too, and add the proxy's token file to it."""
    directory = Path(startup.process_records)
    if directory.name == RECORDS_NAME and os.path.isdir(directory):
        RECORDER.begin(directory / quote(name, safe="@"))
    if token_file:
        RECORDER.uses_token_file(token_file)

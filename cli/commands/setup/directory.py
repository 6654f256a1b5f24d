"""The data directory that a setup command works in."""

import os
from pathlib import Path

from cli.api.host_defaults import DATA_DIR_VARIABLE, data_dir
from cli.terminal.flags import Args, Flag
from node.host.directory import DATA_DIR

DATA_DIR_FLAG = Flag("data-dir", f"the host's data directory (default: ${DATA_DIR_VARIABLE}, or {DATA_DIR})", "DIR")


def directory_of(args: Args) -> Path:
    """Return the data directory, and make it the default for this process and those that it starts."""
    directory = Path(args.text("data-dir") or data_dir()).absolute()
    os.environ[DATA_DIR_VARIABLE] = str(directory)
    return directory

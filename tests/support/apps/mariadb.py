"""A real MariaDB server."""

import getpass
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cli.commands.demo.stage import is_listening
from tests.support.nodes.processes import a_free_port, need, running
from tests.support.promises import wait_until


@contextmanager
def mariadb(folder: Path) -> Iterator[int]:
    """Run MariaDB without passwords, and yield its port."""
    need("mariadb-install-db", "mariadbd", "mariadb")
    options = ["--no-defaults", f"--datadir={folder / 'data'}", f"--user={getpass.getuser()}"]
    options += ["--innodb-log-file-size=4M", "--innodb-flush-log-at-trx-commit=0"]
    subprocess.run(["mariadb-install-db", *options], check=True, capture_output=True)
    port = a_free_port()
    listening = [f"--port={port}", "--bind-address=127.0.0.1", "--socket=socket", "--skip-grant-tables"]
    with running(["mariadbd", *options, *listening]):
        wait_until(lambda: is_listening(port))
        yield port

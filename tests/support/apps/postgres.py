"""A real PostgreSQL server."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cli.commands.demo.stage import is_listening
from tests.support.nodes.processes import a_free_port, need, running
from tests.support.promises import wait_until


def _postgres_directory() -> Path | None:
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    return found[-1].parent if found else None


@contextmanager
def postgres_as(folder: Path, *, tls: bool = False) -> Iterator[int]:
    """Run PostgreSQL for the user ``app``, and yield its port. ``tls``: it takes TLS alone, with the certificate in
    ``folder``."""
    programs = _postgres_directory()
    if programs is None:
        need("initdb")
        raise AssertionError
    # PostgreSQL refuses to run as root; its directory must be reachable for the user it runs as.
    as_user: list[str] = []
    home = Path(tempfile.mkdtemp(prefix="lictor-postgres-", dir="/tmp"))
    try:
        for name in ("cert.pem", "key.pem") if tls else ():
            shutil.copy(folder / name, home / name)
            (home / name).chmod(0o600)
        if os.geteuid() == 0:
            need("setpriv")
            for path in (home, *home.iterdir()):
                shutil.chown(path, "nobody", "nogroup")
            as_user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
        subprocess.run(
            [*as_user, str(programs / "initdb"), "-D", str(home / "data"), "-U", "app", "-A", "trust", "-N"],
            check=True, capture_output=True, cwd=home,
        )  # fmt: skip
        port = a_free_port()
        server = [str(programs / "postgres"), "-D", str(home / "data"), "-p", str(port), "-k", str(home)]
        server += ["-h", "127.0.0.1"]
        if tls:
            (home / "data" / "pg_hba.conf").write_text("hostssl all all 127.0.0.1/32 trust\n")
            server += ["-c", "ssl=on", "-c", f"ssl_cert_file={home}/cert.pem", "-c", f"ssl_key_file={home}/key.pem"]
        with running([*as_user, *server], cwd=home):
            wait_until(lambda: is_listening(port))
            yield port
    finally:
        shutil.rmtree(home, ignore_errors=True)

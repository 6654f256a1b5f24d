"""Patroni with a real PostgreSQL."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.consul.foreign_clients import is_root
from tests.support.nodes.processes import need

SCOPE = "pg"


@dataclass(frozen=True)
class Member:
    """One Patroni with its PostgreSQL."""

    name: str
    home: Path
    rest_port: int
    sql_port: int

    def write_config(self, consul: str, programs: Path, *, ttl_s: int = 20, retry_s: int = 3) -> Path:
        """Write what Patroni reads. JSON is YAML."""
        config = {
            "scope": SCOPE,
            "name": self.name,
            "restapi": {"listen": f"127.0.0.1:{self.rest_port}", "connect_address": f"127.0.0.1:{self.rest_port}"},
            "consul": {"host": consul, "register_service": True, "service_check_interval": "1s"},
            "bootstrap": {
                "dcs": {"ttl": ttl_s, "loop_wait": 1, "retry_timeout": retry_s},
                "initdb": ["no-sync", {"auth": "trust"}, {"encoding": "UTF8"}],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{self.sql_port}",
                "connect_address": f"127.0.0.1:{self.sql_port}",
                "data_dir": str(self.home / self.name),
                "bin_dir": str(programs),
                "pgpass": str(self.home / f"{self.name}.pgpass"),
                "basebackup": [{"checkpoint": "fast"}],
                "authentication": {"superuser": {"username": "admin"}, "replication": {"username": "copier"}},
                "parameters": {"unix_socket_directories": str(self.home), "shared_buffers": "16MB", "fsync": "off"},
            },
        }
        path = self.home / f"{self.name}.json"
        path.write_text(json.dumps(config))
        return path

    def role(self) -> str:
        """What Patroni's own API says this member is: ``primary``, ``replica`` or nothing yet."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.rest_port}/patroni", timeout=5) as answer:
                said = json.load(answer)
        except urllib.error.HTTPError as error:
            said = json.load(error)
        except OSError:
            return ""
        return str(said["role"]) if said["state"] in ("running", "streaming") else ""

    def kill_postgres(self) -> None:
        """PostgreSQL is in a process group of its own and outlives its Patroni."""
        pid_file = self.home / self.name / "postmaster.pid"
        if pid_file.exists():
            with suppress(ProcessLookupError):
                os.kill(int(pid_file.read_text().split("\n")[0]), signal.SIGKILL)

    def sql(self, statement: str) -> str:
        """Return what PostgreSQL answers, or nothing."""
        command = ["psql", "-h", "127.0.0.1", "-p", str(self.sql_port), "-U", "admin", "-d", "postgres", "-Atc"]
        return subprocess.run([*command, statement], capture_output=True, text=True, check=False, timeout=30).stdout


@contextmanager
def postgres_home() -> Iterator[Path]:
    """A directory that the user of PostgreSQL may write."""
    home = Path(tempfile.mkdtemp(prefix="lictor-patroni-", dir="/tmp"))
    try:
        if is_root():
            shutil.chown(home, "nobody", "nogroup")
        yield home
    finally:
        shutil.rmtree(home, ignore_errors=True)


def unprivileged() -> Sequence[str]:
    """PostgreSQL refuses to run as root. Whoever it runs as must be able to read this checkout, wherever it is."""
    if not is_root():
        return ()
    need("setpriv")
    capability = "+dac_override"
    return (
        "setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups",
        f"--inh-caps={capability}", f"--ambient-caps={capability}",
    )  # fmt: skip

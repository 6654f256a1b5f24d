"""A small file system that a test can fill. Mounting it needs root."""

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path


class Disk:
    def __init__(self, path: Path) -> None:
        self.path = path
        self._filler = path / "filler"
        path.mkdir(parents=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", path], check=True)

    @property
    def is_full(self) -> bool:
        return self._filler.exists()

    def fill(self) -> None:
        """Each file gets a second link, so that deleting it makes no room either."""
        files = [path for path in self.path.rglob("*") if path.is_file()]
        self._filler.mkdir()
        for number, file in enumerate(files):
            with suppress(FileNotFoundError):
                os.link(file, self._filler / str(number))
        self.top_up()

    def top_up(self) -> None:
        """Take the room that a truncated file has left, if the disk is meant to be full."""
        with suppress(OSError), (self._filler / "data").open("ab", buffering=0) as file:
            while True:
                file.write(bytes(4096))

    def free(self) -> None:
        if self.is_full:
            shutil.rmtree(self._filler)

    def close(self) -> None:
        subprocess.run(["umount", self.path], check=True)

"""Archives that tests unpack."""

from __future__ import annotations

import tarfile
from pathlib import Path


def unpack(archive: tarfile.TarFile, directory: Path) -> None:
    """Extract an archive. Newer Pythons expect an extraction filter, which Debian's 3.11.2 does not support."""
    archive.extraction_filter = getattr(tarfile, "data_filter", None)
    archive.extractall(directory)

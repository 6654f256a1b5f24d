"""Build what the tests of this layer need: ``LICTOR_ARTIFACTS=DIR python -m tests.packages [NAME...]``."""

import os
import sys
from pathlib import Path

from tests.packages.artifacts import BUILDS, build_once
from tests.support.downloads import DownloadFailed

directory = Path(os.environ.get("LICTOR_ARTIFACTS") or sys.exit(__doc__)).absolute()
directory.mkdir(parents=True, exist_ok=True)
for name in sys.argv[1:] or BUILDS:
    try:
        print("Built", build_once(directory / name), flush=True)
    except DownloadFailed as error:
        print(error, file=sys.stderr)
        sys.exit(os.EX_TEMPFAIL)

"""Build what the tests of this layer need: ``LICTOR_ARTIFACTS=DIR python -m tests.packages [NAME...]``."""

import os
import sys
from pathlib import Path

from tests.packages.artifacts import BUILDS, build_once

directory = Path(os.environ.get("LICTOR_ARTIFACTS") or sys.exit(__doc__)).absolute()
directory.mkdir(parents=True, exist_ok=True)
for name in sys.argv[1:] or BUILDS:
    print("Built", build_once(directory / name), flush=True)

"""``python -m lictor``: the same as the ``lictor`` program."""

import os
import sys

import _lictor

if not sys.flags.safe_path and sys.path[0] == os.getcwd():
    del sys.path[0]  # the current directory may belong to a project
sys.exit(_lictor.lictor())

"""``python -m cli``: the same as ``lictor``, for starting a subprocess with the current interpreter."""

import sys

from cli.main import main

sys.exit(main())

"""systemd units name this module in ``ExecReload``, so its path must not change."""

import sys

from node.processes.sidecar.reload import main

if __name__ == "__main__":
    sys.exit(main())

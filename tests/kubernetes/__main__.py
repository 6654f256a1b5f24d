"""Runs the tests' Kubernetes cluster for experiments, without Lictor installed, until it gets SIGINT or SIGTERM.

    sudo .venv/bin/python -m tests.kubernetes SCRIPT [IMAGES.tar ...]

It writes SCRIPT, which runs a command on the cluster's host, or a shell. Each archive's images are imported too.
"""

import os
import shlex
import signal
import sys
from pathlib import Path

from tests.kubernetes.cluster import HOST_IP, NODE_IP, missing_programs, running_cluster
from tests.kubernetes.images import LICTOR, PYTHON

if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
    sys.exit(__doc__)
if missing := missing_programs():
    sys.exit(f"needs {', '.join(missing)}: see .ci/install.sh")
script = Path(sys.argv[1]).absolute()
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda number, frame: sys.exit())
with running_cluster() as cluster:
    for archive in sys.argv[2:]:
        cluster.import_images(Path(archive).absolute())
    script.write_text(f'#!/bin/bash\nexec {shlex.join(cluster.on_host)} "${{@:-bash}}"\n')
    script.chmod(0o700)
    try:
        print(f"The first node is {NODE_IP}, and the host is {HOST_IP}. Logs are in {cluster.directory}")
        print(f"Images: {LICTOR}, and {PYTHON} with /examples")
        print(f"On the host: {script} [COMMAND]. To end the cluster: kill {os.getpid()}", flush=True)
        signal.pause()
    finally:
        script.unlink()

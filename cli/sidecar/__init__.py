"""Only entry points whose paths must not change. The code is in `node.processes.sidecar`."""

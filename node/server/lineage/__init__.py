"""The servers' side of `node.backend.protocol.lineage`: they store it, extend it, and report who refuses it."""

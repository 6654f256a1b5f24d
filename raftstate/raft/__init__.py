"""The Raft core, without I/O: it consumes messages and ticks, and produces what to persist, send and apply."""

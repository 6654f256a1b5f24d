"""A replica: one server's Raft core, together with its storage, transport and state machine."""

"""Durable storage for Raft: the journal, the snapshot files, and how both are synced."""

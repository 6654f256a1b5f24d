"""The mTLS connections that carry Raft messages between servers."""

"""The replicated state of a Lictor cluster.

A *command* is one requested change. The *state machine* is pure and applies commands in log order. The *journal*
makes the log durable. A *replica* is one server's Raft node with its journal and state machine. A *snapshot* is the
state at one log index.
"""

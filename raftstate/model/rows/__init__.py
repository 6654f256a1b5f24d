"""The rows that the servers store, and the rules for their fields.

The tables that hold them, and the commands that change them, are in `raftstate.state`.

It may import `values`.
"""

"""RPC between nodes: requests, streams and their errors, multiplexed over one mTLS connection.

A *call* is one request and its response: a value, an error, or a *stream* of items that ends or is cancelled. An
*upload* is a call whose body arrives in chunks. `frames` is the wire format; `server` and `client` are the two ends
of a connection, and `connection` is what they share; `listener` is the port for RPC and Raft. `methods` has
what a handler works with.
"""

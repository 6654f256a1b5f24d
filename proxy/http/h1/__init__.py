"""The HTTP/1.1 codec.

Requests arrive from a client on a *downstream connection* and are forwarded on an *upstream connection*. A message's
*head* is its start line and headers.
"""

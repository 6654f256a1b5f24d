"""The HTTP/1.1 codec.

Requests arrive from a client on a *downstream connection* and are forwarded on an *upstream connection*. A message's
*head* is its start line and headers.

llhttp's callbacks create several objects per header, which costs far more than parsing. So `scanner` validates an
ordinary head in one pass, and keeps its headers as one slice of the received bytes. It accepts a strict subset of
what llhttp accepts, and leaves everything else to llhttp.
"""

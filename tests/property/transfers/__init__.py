"""Runs one client and one server directly and through Lictor, on real sockets, and compares what both have seen.

cases    what a seed varies: the messages, their pace, their endings, the path, and what happens to a proxy
wire     a TCP or TLS connection with a pace
http1    the client and the server for HTTP/1.x and for plain byte streams
http2    the same for HTTP/2
paths    the proxies between them
envoy    Envoy as one of those proxies
compare  runs a case, and describes the differences
"""

"""HTTP filters: each admits, rejects or edits requests, in any HTTP version and role.

filter       one feature, such as CORS or JWT authentication, in a file of its own
context      a listener's configuration, from which its filters are built (:mod:`proxy.filters.context`)
chain        the order of all filters, which is the same everywhere (:mod:`proxy.filters.chain`)
pipeline     the filters of one listener, and the hooks through which they are called (:mod:`proxy.http.pipeline`)
local reply  a response from the proxy itself, with a reason code (:mod:`proxy.message.local_reply`)
pause        what a filter returns while it waits, such as for an authorization server

A request passes through the filters in order, and its response in reverse order. Each file has a ``build`` function,
which returns None if the filter has nothing to do in a context. So a feature that is not configured costs no CPU.

:mod:`proxy.filters.no_route` is a small filter to read first.
"""

"""The listener, and what happens to a request before and after its handler runs.

`front` accepts connections, and parses plain requests itself; aiohttp gets the others. Both pass each request to
`pipeline`, which lists the steps up to its response. The other modules have those steps.

It may import `writes`, `reads`, `acl`, `requests` and `responses`.
"""

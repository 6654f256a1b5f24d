"""The listener, and what happens to a request before its handler runs.

`front` accepts connections, and serves plain requests itself; aiohttp gets the others. `middleware` turns errors into
responses, `fair_share` bounds each caller, and `datacenters` runs a handler against another
datacenter.

It may import `writes`, `reads`, `acl`, `requests` and `responses`.
"""

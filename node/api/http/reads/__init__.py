"""What read endpoints share.

`reading` runs a query with the request's consistency mode, and blocks if asked to. `selectors` validates its filter,
and `lists` renders the rows page by page.

It may import `acl`, `requests` and `responses`.
"""

"""The client of an agent's HTTP API, for commands, sidecars, the Kubernetes controllers and the migration.

Each route that Lictor calls is one method of a *subject* in `subjects/`, such as ``api.catalog`` or ``api.kv``.
A write is sent at once, and returns its result. A read returns a `subject.Read`, because callers differ in how they
treat a 404, results that ACLs hide, and blocking:

    api.kv.put("greeting", b"hello")
    nodes = api.catalog.nodes().fetch()

Results are the decoded JSON, with the types in `results`. They are not validated. Index a required field, and use
``.get`` for one that Consul or an older release may omit. `client.ApiClient` sends the requests, and `retries`
decides when to repeat one.
"""

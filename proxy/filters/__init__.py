"""HTTP filters: each admits, rejects or edits requests, in any HTTP version and role (:mod:`proxy.http.pipeline`)."""

"""HTTP filters: each decides on or edits requests, for every HTTP version and role (:mod:`proxy.http.pipeline`)."""

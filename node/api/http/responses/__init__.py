"""Consul's JSON response types, where they differ from the model types. `/v1/openapi.json` is generated from them.

Optional fields are `NotRequired`, and fields that are not declared here are not sent. The functions that build
responses are annotated with these types, which keeps the two in sync. `shapes` converts catalog rows, and `respond`
adds the headers. It may import no other folder of `node.api.http`.
"""

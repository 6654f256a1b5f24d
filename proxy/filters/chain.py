"""The order of the filters, which is the same for every role and HTTP version.

The comment after each filter says where it can run. ``python -m cli.reference`` copies that, and the first line of
the filter's docstring, to ``docs/reference/filters.md``.
"""

from proxy.filters import (
    access_log,
    acme_challenge,
    claim_headers,
    client_addresses,
    client_cert,
    client_concurrency,
    compression,
    conceal_errors,
    cors,
    exposed_paths,
    external_authz,
    fault,
    forward_auth,
    forwarded_headers,
    grpc_web,
    header_edits,
    intentions,
    jwt,
    mirror,
    misdirected,
    no_route,
    path_rewrite,
    rate_limit,
    redirect,
    request_normalization,
    route,
    session_affinity,
    tracing,
)
from proxy.filters.context import FilterContext, FilterFactory
from proxy.http.pipeline import Pipeline

FILTERS: list[FilterFactory] = [
    # Telemetry, and removal of headers that a client could forge.
    tracing.build,  # outbound, inbound, ingress
    access_log.build,  # outbound, inbound, ingress
    conceal_errors.build,  # inbound, ingress
    forwarded_headers.build,  # ingress
    claim_headers.build,  # inbound, ingress
    request_normalization.build,  # inbound, ingress
    # Routing, authorization and limits.
    acme_challenge.build,  # ingress
    misdirected.build,  # ingress
    client_concurrency.build,  # ingress
    exposed_paths.build,  # inbound
    intentions.build,  # inbound
    route.build,  # outbound, ingress
    client_addresses.build,  # ingress
    compression.build,  # ingress
    grpc_web.build,  # ingress
    cors.build,  # ingress
    forward_auth.build,  # ingress
    external_authz.build,  # inbound
    jwt.build,  # ingress
    fault.build,  # inbound, ingress
    rate_limit.build,  # inbound, ingress
    redirect.build,  # ingress
    no_route.build,  # ingress
    # Edits to the forwarded request.
    session_affinity.build,  # outbound, ingress
    path_rewrite.build,  # outbound, ingress
    header_edits.build,  # outbound, ingress
    mirror.build,  # inbound, ingress
    client_cert.build,  # inbound
]


def build_pipeline(context: FilterContext) -> Pipeline:
    """Return a pipeline of the filters that apply to a listener."""
    filters = (build(context) for build in FILTERS)
    return Pipeline(item for item in filters if item is not None)

"""Descriptions of a sidecar's metrics: the text of their ``HELP`` lines.

Names and units follow Prometheus: counters end in ``_total``, times are in seconds, sizes in bytes. Traffic metrics
have the labels ``direction``, ``source`` and ``destination``; ``direction`` is ``inbound`` at the destination's
sidecar and ``outbound`` at the caller's.
"""

from typing import Final

from proxy.logs.line_writer import DROPPED
from proxy.telemetry.job_metrics import JOB_METRICS

HELP: Final = {
    "lictor_access_log_dropped_total": "Access log lines dropped because they could not be written.",
    "lictor_app_received_bytes_total": "Bytes received from the app on connections that have ended.",
    "lictor_app_sent_bytes_total": "Bytes sent to the app on connections that have ended.",
    "lictor_audit_mode": "Whether audit mode is on, which allows calls that intentions deny: 1 or 0.",
    "lictor_audited_total": "Calls that only audit mode allowed, by source.",
    "lictor_buffer_overruns_total": "Streams and requests dropped because the buffer limit was exceeded.",
    "lictor_buffered_bytes": "Bytes buffered for slow readers and for incomplete HTTP headers.",
    "lictor_certificate_expiry_seconds": "Unix time at which the sidecar's certificate expires.",
    "lictor_certificate_issued_seconds": "Unix time from which the sidecar's certificate is valid.",
    "lictor_connections_active": "Open connections between two services.",
    "lictor_connections_total": "Connections opened between two services.",
    "lictor_cut_total": "Connections and sessions ended because they are no longer allowed, by reason.",
    "lictor_ejections_total": "Times that an instance was ejected because calls to it failed.",
    "lictor_grpc_calls_total": "Finished gRPC calls, by method, gRPC status and origin of the response.",
    "lictor_handshake_failures_total": "TLS handshakes between two services that failed, by cause. For inbound ones,"
    " the source label is empty if the peer's certificate was not verified.",
    "lictor_handshakes_total": "TLS handshakes that succeeded, by whether a session was resumed.",
    "lictor_http_failures_total": "HTTP and gRPC requests that got a local error, no complete response, a 5xx"
    " (server-error) or a gRPC server error (grpc-error), by reason code. Callers also count the application's 4xx"
    " responses and gRPC client errors (app-client-error, or app-regression if such requests used to succeed).",
    "lictor_http_faults_total": "HTTP and gRPC requests that got an injected delay or error.",
    "lictor_http_request_seconds": "Duration of HTTP requests.",
    "lictor_http_requests_total": "Finished HTTP requests, by method, status code and origin of the response.",
    DROPPED.name: DROPPED.help,
    "lictor_mesh_gateway_connections_active": "Connections that a mesh gateway is relaying.",
    "lictor_mesh_gateway_connections_total": "Connections relayed by a mesh gateway, by service or cluster.",
    "lictor_mesh_gateway_control_connections": "Open control connections to or from gateways behind NAT, by cluster.",
    "lictor_mesh_gateway_received_bytes_total": "Bytes received from destinations on connections that have ended.",
    "lictor_mesh_gateway_sent_bytes_total": "Bytes sent to destinations on relayed connections that have ended.",
    "lictor_plaintext_connections_total": "Connections accepted without mTLS, because the service is permissive.",
    "lictor_public_certificate_expiry_seconds": "Unix time at which a gateway's certificate expires.",
    "lictor_public_certificate_lifetime_seconds": "Length of the validity period of a gateway's certificate.",
    "lictor_public_handshake_failures_total": "Failed TLS handshakes with ingress clients, by cause.",
    "lictor_public_handshakes_total": "Successful TLS handshakes with ingress clients, by listener.",
    "lictor_ready": "Whether the proxy is ready to accept and make calls: 1 or 0.",
    "lictor_refusals_received_total": "Attempts rejected by the destination's sidecar, by reason.",
    "lictor_refused_total": "Connections and call attempts rejected by this proxy, by reason.",
    "lictor_request_copies_seconds_total": "Duration of completed mirrored requests and of their originals.",
    "lictor_request_copies_total": "Mirrored requests, by how their responses compare with the originals.",
    "lictor_retries_total": "Calls retried on another instance.",
    "lictor_sessions": "TLS sessions to other sidecars that are open.",
    "lictor_sessions_opened_total": "TLS sessions to other sidecars that were opened.",
    "lictor_spans_dropped_total": "Trace spans dropped instead of exported, by reason.",
    "lictor_spans_exported_total": "Trace spans accepted by the collector.",
    "lictor_udp_dropped_total": "UDP datagrams dropped in the app's private network, by destination.",
    **JOB_METRICS,
    "lictor_worker_restarts_total": "Worker processes that were replaced.",
    "lictor_workers": "Worker processes that are serving.",
}
"""Help texts by metric name. A histogram's name is listed without ``_bucket``, ``_sum`` and ``_count``."""

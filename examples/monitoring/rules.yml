# If you scrape several datacenters, give each one's targets a `datacenter` label.
groups:
  - name: lictor-servers
    rules:
      - alert: LictorNodeDown
        expr: up{job="lictor"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down"
          action: "Check its log (journalctl -u lictor-agent) and restart it. If the host is gone for good: lictor force-leave NODE"

      - alert: LictorNoLeader
        expr: max by (datacenter) (lictor_raft_leader) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "No Raft leader: writes and consistent reads fail"
          action: "Start the servers that are down: a majority must be running. Then run: lictor operator raft list-peers"

      - alert: LictorNoFailureTolerance
        expr: min by (datacenter) (lictor_autopilot_failure_tolerance) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one more server stops all writes"
          action: "lictor operator autopilot health shows the server that is missing"

      - alert: LictorLeaderChanges
        expr: sum by (datacenter) (increase(lictor_raft_role_changes_total{role="leader"}[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Raft leader changes in 15 minutes"
          action: "Look for a slow disk (LictorSlowDisk), an overloaded server or packet loss between the servers"

      - alert: LictorServerStalls
        expr: increase(lictor_server_stalled_seconds_total[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} repeatedly stops responding"
          action: "Check its CPU and memory. lictor operator callers shows who loads it"

      - alert: LictorCallersThrottled
        expr: sum by (instance) (rate(lictor_requests_throttled_total[5m])) > 0 or sum by (instance) (rate(lictor_request_limit_exceeded_total{mode="enforcing"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects requests with a 429"
          action: "lictor operator callers shows whose"

      - alert: LictorSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(lictor_disk_sync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} needs {{ $value | humanizeDuration }} to sync its journal"
          action: "Give the data directory a dedicated disk; each write waits for a majority of these syncs"

      - alert: LictorFollowerBehind
        expr: lictor_raft_follower_lag > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.follower }} is {{ $value }} log entries behind"
          action: "Check that server's log and its connection to the leader"

  # These series exist only in federated datacenters.
  - name: lictor-federation
    rules:
      - alert: LictorLinkDown
        expr: lictor_federation_link_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach datacenter {{ $labels.remote_datacenter }}"
          action: "lictor status shows the error. Check that datacenter's servers, and the network to their RPC port"

      - alert: LictorPeeringDown
        expr: lictor_peering_link_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no link to the peer {{ $labels.peer }}"
          action: "lictor status shows the error, or that the peer has deleted the peering"

      - alert: LictorWanJoinFailing
        expr: lictor_federation_join_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot join the federation"
          action: "lictor status shows the error. Check retry_join_wan and the shared key"

      - alert: LictorReplicationBehind
        expr: lictor_replication_healthy == 0 or lictor_replication_lag_seconds > 30
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The datacenter of {{ $labels.instance }} may enforce outdated ACLs and intentions"
          action: "lictor status shows why replication from the primary datacenter is blocked, failing or slow"

  - name: lictor-agents
    rules:
      - alert: LictorAgentNotSynced
        expr: lictor_agent_unsynced > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not register {{ $value }} services or checks"
          action: "Check its log: it cannot reach a server, or its token lacks permissions"

      - alert: LictorChecksCritical
        expr: lictor_agent_checks_by_status{status="critical"} > 0
        for: 5m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} checks of {{ $labels.instance }} are critical"
          action: "lictor health"

      - alert: LictorNodeCertificateExpires
        expr: lictor_tls_certificate_expires_seconds < 20 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The node certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "It should have been renewed automatically: see its log, and docs/tasks/certificates.md"

      - alert: LictorCaRotationAhead
        expr: 0 < min by (ca) (lictor_ca_rotation_seconds) < 90 * 86400
        labels: {severity: info}
        annotations:
          summary: "The {{ $labels.ca }} CA is due for rotation in {{ $value | humanizeDuration }}"
          action: "Nothing yet: the current CA stays trusted until it expires. See docs/tasks/certificates.md"

      - alert: LictorOldCaExpires
        expr: min by (ca) (lictor_ca_previous_expires_seconds) < 180 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The previous {{ $labels.ca }} CA expires in {{ $value | humanizeDuration }}"
          action: "Give the current CA to clients that have a copy of the old one: see docs/tasks/certificates.md"

      - alert: LictorCaNotRotated
        expr: min by (ca) (lictor_ca_expires_seconds and lictor_ca_rotation_seconds < 0) < 365 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.ca }} CA expires in {{ $value | humanizeDuration }}, and was not rotated"
          action: "lictor status shows why"

      - alert: LictorApiErrors
        expr: sum by (instance, path) (rate(lictor_api_requests_total{status=~"5.."}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value }} requests per second on {{ $labels.path }}"
          action: "See its log"

      - alert: LictorCertificateNotIssued
        expr: lictor_acme_failures > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.certificate }} was not issued through ACME: {{ $value }} orders have failed"
          action: "lictor status shows why. Gateways serve the current certificate until it expires"

  - name: lictor-sidecars
    rules:
      - alert: LictorSidecarNotReady
        expr: lictor_ready == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The sidecar at {{ $labels.instance }} is not ready"
          action: "Check its log: it is waiting for its agent or for a certificate"

      - alert: LictorSidecarCertificateExpires
        expr: lictor_certificate_expiry_seconds - time() < 6 * 3600
        labels: {severity: critical}
        annotations:
          summary: "The certificate of the sidecar at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "Its agent renews it at two thirds of its lifetime: check that the agent can reach a leader"

      # Less than 7 days are left, and less than a third of the lifetime. The delay gives an ACME renewal time to finish.
      - alert: LictorGatewayCertificateExpires
        expr: >-
          lictor_public_certificate_expiry_seconds - time() < 7 * 86400
          unless lictor_public_certificate_expiry_seconds - time() >= lictor_public_certificate_lifetime_seconds / 3
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.host }} at the gateway {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "Renew it: replace its files, or update its inline-certificate entry. For ACME certificates, see lictor status"

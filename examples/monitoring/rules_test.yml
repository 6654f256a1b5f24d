# promtool test rules rules_test.yml
rule_files:
  - rules.yml
evaluation_interval: 15s

tests:
  - name: one datacenter is healthy, one has no leader, and one tolerates no failure
    interval: 1m
    input_series:
      - series: lictor_raft_leader{instance="s1", datacenter="dc1"}
        values: "1x10"
      - series: lictor_raft_leader{instance="s2", datacenter="dc1"}
        values: "0x10"
      - series: lictor_raft_leader{instance="s3", datacenter="dc2"}
        values: "0x10"
      - series: lictor_autopilot_failure_tolerance{instance="s1", datacenter="dc1"}
        values: "1x10"
      - series: lictor_autopilot_failure_tolerance{instance="s4", datacenter="dc3"}
        values: "0x10"
    alert_rule_test:
      - eval_time: 1m
        alertname: LictorNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, datacenter: dc2}
            exp_annotations:
              summary: "No Raft leader: writes and consistent reads fail"
              action: "Start the servers that are down: a majority must be running. Then run: lictor operator raft list-peers"
      - eval_time: 6m
        alertname: LictorNoFailureTolerance
        exp_alerts:
          - exp_labels: {severity: warning, datacenter: dc3}
            exp_annotations:
              summary: "The loss of one more server stops all writes"
              action: "lictor operator autopilot health shows the server that is missing"

  - name: the servers of one datacenter are scraped by several jobs
    interval: 1m
    input_series:
      - series: lictor_raft_leader{instance="s1", job="rack-1"}
        values: "1x10"
      - series: lictor_raft_leader{instance="s2", job="rack-2"}
        values: "0x10"
      - series: lictor_raft_leader_known{instance="s2", job="rack-2"}
        values: "1x5 0x5"
    alert_rule_test:
      - eval_time: 1m
        alertname: LictorNoLeader
        exp_alerts: []
      - eval_time: 7m  # s2 is cut off
        alertname: LictorNoLeader
        exp_alerts: []

  - name: one server enforces a rate limit, and another only reports it
    interval: 1m
    input_series:
      - series: lictor_request_limit_exceeded_total{instance="s1", limit="read_rate", mode="enforcing"}
        values: "0+60x10"
      - series: lictor_request_limit_exceeded_total{instance="s2", limit="read_rate", mode="permissive"}
        values: "0+60x10"
    alert_rule_test:
      - eval_time: 8m
        alertname: LictorCallersThrottled
        exp_alerts:
          - exp_labels: {severity: warning, instance: s1}
            exp_annotations:
              summary: "s1 rejects requests with a 429"
              action: "lictor operator callers shows whose"

  - name: one link goes down, one server never joins, and one secondary falls behind
    interval: 1m
    input_series:
      - series: lictor_federation_link_up{instance="s1", remote_datacenter="dc2"}
        values: "1 0x9"
      - series: lictor_federation_link_up{instance="s1", remote_datacenter="dc3"}
        values: "1x10"
      - series: lictor_federation_join_failing{instance="s4"}
        values: "1x10"
      - series: lictor_replication_healthy{instance="s2"}
        values: "1x10"
      - series: lictor_replication_lag_seconds{instance="s2"}
        values: "0+60x10"
    alert_rule_test:
      - eval_time: 3m
        alertname: LictorLinkDown
        exp_alerts:
          - exp_labels: {severity: critical, instance: s1, remote_datacenter: dc2}
            exp_annotations:
              summary: "s1 cannot reach datacenter dc2"
              action: "lictor status shows the error. Check that datacenter's servers, and the network to their RPC port"
      - eval_time: 6m
        alertname: LictorWanJoinFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: s4}
            exp_annotations:
              summary: "s4 cannot join the federation"
              action: "lictor status shows the error. Check retry_join_wan and the shared key"
      - eval_time: 4m
        alertname: LictorReplicationBehind
        exp_alerts:
          - exp_labels: {severity: critical, instance: s2}
            exp_annotations:
              summary: "The datacenter of s2 may enforce outdated ACLs and intentions"
              action: "lictor status shows why replication from the primary datacenter is blocked, failing or slow"

  - name: the leader is lost, and one server remains behind
    interval: 15s
    input_series:
      - series: lictor_raft_leader{instance="s1"}
        values: "1x3 0x20"
      - series: lictor_raft_leader{instance="s2"}
        values: "0x23"
      - series: lictor_raft_follower_lag{instance="s1", follower="s3"}
        values: "0x3 20000x40"
    alert_rule_test:
      - eval_time: 30s
        alertname: LictorNoLeader
      - eval_time: 2m
        alertname: LictorNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "No Raft leader: writes and consistent reads fail"
              action: "Start the servers that are down: a majority must be running. Then run: lictor operator raft list-peers"
      - eval_time: 10m
        alertname: LictorFollowerBehind
        exp_alerts:
          - exp_labels: {severity: warning, instance: s1, follower: s3}
            exp_annotations:
              summary: "s3 is 20000 log entries behind"
              action: "Check that server's log and its connection to the leader"

  - name: the node CA is due in 30 days, and the mesh CA is overdue
    interval: 5m
    input_series:
      - {series: 'lictor_ca_rotation_seconds{instance="a", ca="node"}', values: "2592000x4"}
      - {series: 'lictor_ca_expires_seconds{instance="a", ca="node"}', values: "8640000x4"}
      - {series: 'lictor_ca_rotation_seconds{instance="a", ca="mesh"}', values: "-1x4"}
      - {series: 'lictor_ca_expires_seconds{instance="a", ca="mesh"}', values: "8640000x4"}
    alert_rule_test:
      - eval_time: 15m
        alertname: LictorCaRotationAhead
        exp_alerts:
          - exp_labels: {severity: info, ca: node}
            exp_annotations:
              summary: "The node CA is due for rotation in 30d 0h 0m 0s"
              action: "Nothing yet: the current CA stays trusted until it expires. See docs/tasks/certificates.md"
      - eval_time: 15m
        alertname: LictorCaNotRotated
        exp_alerts:
          - exp_labels: {severity: warning, ca: mesh}
            exp_annotations:
              summary: "The mesh CA expires in 100d 0h 0m 0s, and was not rotated"
              action: "lictor status shows why"

  - name: a gateway's certificate ends in six days, another in thirty
    interval: 5m
    input_series:
      - series: lictor_public_certificate_expiry_seconds{instance="edge", listener="web", host="old.example"}
        values: "519300x4"
      - series: lictor_public_certificate_expiry_seconds{instance="edge", listener="web", host="new.example"}
        values: "2592000x4"
    alert_rule_test:
      - eval_time: 15m
        alertname: LictorGatewayCertificateExpires
        exp_alerts:
          - exp_labels: {severity: critical, instance: edge, listener: web, host: old.example}
            exp_annotations:
              summary: "The certificate of old.example at the gateway edge expires in 6d 0h 0m 0s"
              action: "Renew it: replace its files, or update its inline-certificate entry. For ACME certificates, see lictor status"

  - name: a certificate that is valid for one day alerts only in its last eight hours
    interval: 5m
    input_series:
      - series: lictor_public_certificate_expiry_seconds{instance="edge", listener="web", host="day.example"}
        values: "86400x210"
      - series: lictor_public_certificate_lifetime_seconds{instance="edge", listener="web", host="day.example"}
        values: "86400x210"
    alert_rule_test:
      - eval_time: 16h10m
        alertname: LictorGatewayCertificateExpires
        exp_alerts: []
      - eval_time: 17h
        alertname: LictorGatewayCertificateExpires
        exp_alerts:
          - exp_labels: {severity: critical, instance: edge, listener: web, host: day.example}
            exp_annotations:
              summary: "The certificate of day.example at the gateway edge expires in 7h 0m 0s"
              action: "Renew it: replace its files, or update its inline-certificate entry. For ACME certificates, see lictor status"

  - name: a certificate by ACME that can't be renewed
    interval: 1m
    input_series:
      - series: lictor_acme_failures{instance="s1", certificate="shop"}
        values: "0x15 1x30 3x60"
    alert_rule_test:
      - eval_time: 90m
        alertname: LictorCertificateNotIssued
        exp_alerts:
          - exp_labels: {severity: warning, instance: s1, certificate: shop}
            exp_annotations:
              summary: "The certificate shop was not issued through ACME: 3 orders have failed"
              action: "lictor status shows why. Gateways serve the current certificate until it expires"

  - name: a slow disk
    interval: 15s
    input_series:
      - series: lictor_disk_sync_seconds_bucket{instance="s1", le="0.1"}
        values: "0x60"
      - series: lictor_disk_sync_seconds_bucket{instance="s1", le="0.25"}
        values: "0+10x60"
      - series: lictor_disk_sync_seconds_bucket{instance="s1", le="+Inf"}
        values: "0+10x60"
    promql_expr_test:
      - expr: ALERTS{alertname="LictorSlowDisk", alertstate="firing"}
        eval_time: 14m
        exp_samples:
          - labels: ALERTS{alertname="LictorSlowDisk", alertstate="firing", instance="s1", severity="warning"}
            value: 1

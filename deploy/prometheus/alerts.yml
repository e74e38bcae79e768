# Alerts for a Prism cluster. docs/operations/monitoring.md says what each one means, and what to do.
# Test them with: promtool test rules deploy/prometheus/alerts_test.yml
groups:
  - name: prism
    rules:
      - alert: PrismNoLeader
        expr: (max(prism_raft_is_leader) or vector(0)) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader. Nobody can create, change or delete sandboxes.

      - alert: PrismQuorumAtRisk
        # The leader's view: it knows all other control nodes, and half of them or more are silent.
        expr: |
          (
            count by (instance) (prism_raft_peer_last_contact_seconds > 10)
              >= floor(count by (instance) (prism_raft_peer_last_contact_seconds) / 2)
          )
          and on (instance) prism_raft_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} control nodes do not answer. If one more fails, all changes stop."

      - alert: PrismDaemonDown
        expr: up{job=~"prism.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} at {{ $labels.instance }} does not answer."

      - alert: PrismSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (rate(prism_raft_fsync_seconds_bucket[5m]))) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of control node {{ $labels.instance }} needs {{ $value | humanizeDuration }} for a write."

      - alert: PrismSlowNodeDisk
        expr: prism_agent_disk_sync_seconds > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} gets no new sandboxes: a write to its disk takes {{ $value | humanizeDuration }}."

      - alert: PrismQueueFull
        expr: |
          increase(prism_batcher_rejected_total[5m]) > 0
          or prism_batcher_queue_length / prism_batcher_queue_capacity > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The queue for {{ $labels.op }} requests on {{ $labels.instance }} is full, or will be soon."

      - alert: PrismNodeLost
        expr: max(prism_nodes{state="LOST"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes with sandboxes do not answer."

      - alert: PrismSandboxesLost
        expr: max(prism_sandboxes{state="LOST"}) > min(min_over_time(prism_sandboxes{state="LOST"}[15m]))
        labels: {severity: warning}
        annotations:
          summary: "Sandboxes were lost with their node. {{ $value }} are lost now."

      - alert: PrismSandboxesWait
        expr: max(prism_scheduler_pending) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} sandboxes have found no node."

      - alert: PrismCertificateExpires
        expr: prism_tls_certificate_expiry_seconds < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."

      - alert: PrismQuotaExhausted
        expr: max by (project, resource) (prism_project_quota_used_ratio) >= 0.95
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "Project {{ $labels.project }} uses {{ $value | humanizePercentage }} of its limit for {{ $labels.resource }}."

      - alert: PrismNodeGroupFails
        expr: max by (group) (prism_node_group_failing) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The node group {{ $labels.group }} cannot grow: its provider fails."

      - alert: PrismNodeGroupFull
        expr: max by (group) (prism_node_group_limited) > 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "Sandboxes wait for the node group {{ $labels.group }}, which must not have more nodes."

      - alert: PrismAuditLogFails
        expr: increase(prism_audit_lost_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log."

      - alert: PrismObjectStoreFails
        expr: sum(increase(prism_object_store_uploads_total{result="failed"}[15m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Snapshots or images do not reach the object store. The log of the leader says why."

      - alert: PrismHistoryProtectionLags
        expr: max(prism_history_lag_seconds) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Steps of histories have no second replica, and would be lost with their node. prismctl info says why."

      - alert: PrismDataDamaged
        expr: prism_agent_data_damaged_layers > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has damaged data, and no replica repairs it."

# Alerts for a Prism cluster. docs/operations/monitoring.md explains each one, with its remedy.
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
          runbook: docs/operations/monitoring.md#prismnoleader

      - alert: PrismQuorumAtRisk
        # The leader's view: voters are missing, and the rest is no more than a majority.
        expr: |
          prism_raft_voters - prism_raft_reachable_voters > 0
          and prism_raft_reachable_voters <= floor(prism_raft_voters / 2) + 1
          and on (instance) prism_raft_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} control nodes acknowledge no entries. If one more fails, all changes stop."
          runbook: docs/operations/monitoring.md#prismquorumatrisk

      - alert: PrismControlNodeUnreachable
        # Without the label `cause`, which can change during one outage.
        expr: max by (instance, peer) (prism_raft_peer_error) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Control node {{ $labels.instance }} cannot work with {{ $labels.peer }}."
          runbook: docs/operations/monitoring.md#prismcontrolnodeunreachable

      - alert: PrismDaemonDown
        expr: up{job=~"prism.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} at {{ $labels.instance }} does not answer."
          runbook: docs/operations/monitoring.md#prismdaemondown

      - alert: PrismSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (rate(prism_raft_fsync_seconds_bucket[5m]))) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of control node {{ $labels.instance }} needs {{ $value | humanizeDuration }} for a write."
          runbook: docs/operations/monitoring.md#prismslowdisk

      - alert: PrismSlowNodeDisk
        expr: prism_agent_disk_sync_seconds > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} gets no new sandboxes: a write to its disk takes {{ $value | humanizeDuration }}."
          runbook: docs/operations/monitoring.md#prismslownodedisk

      - alert: PrismQueueFull
        expr: |
          increase(prism_batcher_rejected_total[5m]) > 0
          or prism_batcher_queue_length / prism_batcher_queue_capacity > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The queue for {{ $labels.op }} requests on {{ $labels.instance }} is full, or will be soon."
          runbook: docs/operations/monitoring.md#prismqueuefull

      - alert: PrismNodeLost
        expr: max(prism_nodes{state="LOST"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes with sandboxes do not answer."
          runbook: docs/operations/monitoring.md#prismnodelost

      - alert: PrismSandboxesLost
        # The highest number of each moment counts: a control node that catches up has too few.
        expr: max(prism_sandboxes{state="LOST"}) > min_over_time(max(prism_sandboxes{state="LOST"})[15m:])
        labels: {severity: warning}
        annotations:
          summary: "Sandboxes were lost with their node. {{ $value }} are lost now."
          runbook: docs/operations/monitoring.md#prismsandboxeslost

      - alert: PrismSandboxesWait
        expr: max(prism_scheduler_pending) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} sandboxes have found no node."
          runbook: docs/operations/monitoring.md#prismsandboxeswait

      - alert: PrismCertificateExpires
        expr: prism_tls_certificate_expiry_seconds < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/operations/monitoring.md#prismcertificateexpires

      - alert: PrismQuotaExhausted
        expr: max by (project, limit) (prism_limit_used{limit=~"quota_.*"} / prism_limit_max) >= 0.9
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "Project {{ $labels.project }} uses {{ $value | humanizePercentage }} of its {{ $labels.limit }}."
          runbook: docs/operations/monitoring.md#prismquotaexhausted

      - alert: PrismNodeGroupFails
        expr: max by (group) (prism_node_group_failing) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The node group {{ $labels.group }} cannot grow: its provider fails."
          runbook: docs/operations/monitoring.md#prismnodegroupfails

      - alert: PrismNodeGroupFull
        expr: max by (group) (prism_node_group_limited) > 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "Sandboxes wait for the node group {{ $labels.group }}, which must not have more nodes."
          runbook: docs/operations/monitoring.md#prismnodegroupfull

      - alert: PrismAuditLogFails
        expr: increase(prism_audit_lost_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log."
          runbook: docs/operations/monitoring.md#prismauditlogfails

      - alert: PrismObjectStoreFails
        expr: sum(increase(prism_object_store_uploads_total{result="failed"}[15m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Snapshots or images do not reach the object store. The log of the leader says why."
          runbook: docs/operations/monitoring.md#prismobjectstorefails

      - alert: PrismObjectStoreLacksSteps
        expr: max(prism_logs_without_store) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The object store does not take the steps of histories, so they stay on nodes."
          runbook: docs/operations/monitoring.md#prismobjectstorelackssteps

      - alert: PrismHistoryProtectionLags
        expr: max(prism_history_lag_seconds) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Steps of histories have no second replica, and would be lost with their node. prismctl info says why."
          runbook: docs/operations/monitoring.md#prismhistoryprotectionlags

      - alert: PrismDataDamaged
        expr: prism_agent_data_damaged_layers > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has damaged data, and no replica repairs it."
          runbook: docs/operations/monitoring.md#prismdatadamaged

      - alert: PrismCopiesMissing
        expr: max(prism_copies_missing_seconds) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Snapshots, images or finished histories lack a replica."
          runbook: docs/operations/monitoring.md#prismcopiesmissing

      - alert: PrismStepsHaveGaps
        expr: rate(prism_agent_step_gaps_total[5m]) / rate(prism_agent_steps_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the steps on {{ $labels.instance }} have no files."
          runbook: docs/operations/monitoring.md#prismstepshavegaps

      - alert: PrismReplicationSlow
        expr: rate(prism_agent_segment_write_seconds_total[2m]) / rate(prism_agent_segment_writes_total[2m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} needs {{ $value | humanizeDuration }} to replicate a step."
          runbook: docs/operations/monitoring.md#prismreplicationslow

      - alert: PrismCommandsWait
        expr: |
          (
            label_replace(rate(prism_agent_cpu_wait_seconds_total[5m]), "cause", "cpu", "", "")
            or label_replace(rate(prism_agent_files_wait_seconds_total[5m]), "cause", "files", "", "")
            or label_replace(rate(prism_agent_data_wait_seconds_total[5m]), "cause", "data", "", "")
          ) > ignoring (cause) group_left clamp_min(rate(prism_agent_command_seconds_total[5m]) / 3, 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Commands on {{ $labels.instance }} wait for {{ $labels.cause }} for over a third of their time."
          runbook: docs/operations/monitoring.md#prismcommandswait

      - alert: PrismDiskAlmostFull
        expr: prism_limit_used{limit="disk"} / prism_limit_max > 0.85
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full."
          runbook: docs/operations/monitoring.md#prismdiskalmostfull

      - alert: PrismDiskFillsUp
        expr: |
          (prism_limit_max - prism_limit_used{limit="disk"}) / (deriv(prism_limit_used{limit="disk"}[30m]) > 0) < 4 * 3600
          and prism_limit_used{limit="disk"} / prism_limit_max > 0.5
          # One large pull is no trend.
          and predict_linear(prism_limit_used{limit="disk"}[10m], 4 * 3600) > prism_limit_max
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full in {{ $value | humanizeDuration }}."
          runbook: docs/operations/monitoring.md#prismdiskfillsup

      - alert: PrismLimitNear
        expr: max by (instance, limit) (prism_limit_used{limit!~"disk|quota_.*|room_.*"} / prism_limit_max) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is at {{ $value | humanizePercentage }} of the limit {{ $labels.limit }}."
          runbook: docs/operations/monitoring.md#prismlimitnear

      - alert: PrismClusterAlmostFull
        expr: max by (limit) (prism_limit_used{limit=~"room_.*"} / prism_limit_max) >= 0.9
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "The cluster has given away {{ $value | humanizePercentage }} of its {{ $labels.limit }}."
          runbook: docs/operations/monitoring.md#prismclusteralmostfull

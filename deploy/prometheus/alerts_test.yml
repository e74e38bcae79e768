# Each alert fires in its situation, and not in the one before it.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: A cluster of three without problems raises no alert
    interval: 15s
    input_series:
      - {series: 'up{job="prismd", instance="n1"}', values: '1x240'}
      - {series: 'prism_raft_is_leader{instance="n1"}', values: '1x240'}
      - {series: 'prism_raft_is_leader{instance="n2"}', values: '0x240'}
      - {series: 'prism_raft_voters{instance="n1"}', values: '3x240'}
      # A control node restarts.
      - {series: 'prism_raft_reachable_voters{instance="n1"}', values: '3x99 2x1 3x138'}
      - {series: 'prism_raft_peer_error{instance="n1", peer="n3", cause="refused"}', values: '0x99 1x1 0x138'}
      - {series: 'prism_raft_fsync_seconds_bucket{instance="n1", le="0.01"}', values: '0+100x240'}
      - {series: 'prism_raft_fsync_seconds_bucket{instance="n1", le="+Inf"}', values: '0+100x240'}
      - {series: 'prism_agent_disk_sync_seconds{instance="w1"}', values: '3x10 0.01x230'}
      - {series: 'prism_batcher_rejected_total{instance="n1", op="create"}', values: '5x240'}
      - {series: 'prism_batcher_queue_length{instance="n1", op="create"}', values: '10x240'}
      - {series: 'prism_batcher_queue_capacity{instance="n1", op="create"}', values: '12000x240'}
      - {series: 'prism_nodes{instance="n1", state="LOST"}', values: '0x240'}
      - {series: 'prism_sandboxes{instance="n1", state="LOST"}', values: '3x240'}
      - {series: 'prism_scheduler_pending{instance="n1"}', values: '4 0x239'}
      - {series: 'prism_tls_certificate_expiry_seconds{instance="n1"}', values: '10000000x240'}
      - {series: 'prism_limit_used{instance="n1", limit="quota_sandboxes", project="a"}', values: '85x240'}
      - {series: 'prism_limit_max{instance="n1", limit="quota_sandboxes", project="a"}', values: '100x240'}
      - {series: 'prism_limit_used{instance="n1", limit="room_slots"}', values: '85x240'}
      - {series: 'prism_limit_max{instance="n1", limit="room_slots"}', values: '100x240'}
      - {series: 'prism_limit_used{instance="w1", limit="file_calls"}', values: '0x150 100x12 0x78'}
      - {series: 'prism_limit_max{instance="w1", limit="file_calls"}', values: '100x240'}
      # One large pull.
      - {series: 'prism_limit_used{instance="w1", limit="disk"}', values: '40x90 82x150'}
      - {series: 'prism_limit_max{instance="w1", limit="disk"}', values: '100x240'}
      - {series: 'prism_copies_missing_seconds{instance="n1"}', values: '5x240'}
      - {series: 'prism_agent_steps_total{instance="w1"}', values: '0+100x240'}
      - {series: 'prism_agent_step_gaps_total{instance="w1"}', values: '0+1x240'}
      - {series: 'prism_agent_segment_writes_total{instance="w1"}', values: '0+15x240'}
      - {series: 'prism_agent_segment_write_seconds_total{instance="w1"}', values: '0+1x240'}
      - {series: 'prism_agent_command_seconds_total{instance="w1"}', values: '0+300x240'}
      - {series: 'prism_agent_cpu_wait_seconds_total{instance="w1"}', values: '0+30x240'}
      - {series: 'prism_node_group_failing{instance="n1", group="cpu"}', values: '0 1 0x238'}
      - {series: 'prism_node_group_limited{instance="n1", group="cpu"}', values: '0 1 0x238'}
      - {series: 'prism_audit_lost_total{instance="n1"}', values: '2x240'}
    promql_expr_test:
      - {eval_time: 1h, expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', exp_samples: []}

  - name: Everything is wrong
    interval: 15s
    input_series:
      - {series: 'up{job="prism-agent", instance="w1"}', values: '0x240'}
      - {series: 'prism_raft_is_leader{instance="n1"}', values: '1x240'}
      - {series: 'prism_raft_voters{instance="n1"}', values: '3x240'}
      - {series: 'prism_raft_reachable_voters{instance="n1"}', values: '2x240'}
      - {series: 'prism_raft_peer_error{instance="n1", peer="n3", cause="timeout"}', values: '1x150 0x89'}
      - {series: 'prism_raft_peer_error{instance="n1", peer="n3", cause="no_route"}', values: '0x150 1x89'}
      - {series: 'prism_raft_fsync_seconds_bucket{instance="n1", le="0.1"}', values: '0x240'}
      - {series: 'prism_raft_fsync_seconds_bucket{instance="n1", le="0.25"}', values: '0+100x240'}
      - {series: 'prism_raft_fsync_seconds_bucket{instance="n1", le="+Inf"}', values: '0+100x240'}
      - {series: 'prism_agent_disk_sync_seconds{instance="w1"}', values: '3x240'}
      - {series: 'prism_batcher_rejected_total{instance="n1", op="create"}', values: '0+8x240'}
      - {series: 'prism_nodes{instance="n1", state="LOST"}', values: '1x240'}
      - {series: 'prism_sandboxes{instance="n1", state="LOST"}', values: '0x140 7x100'}
      - {series: 'prism_scheduler_pending{instance="n1"}', values: '4x240'}
      - {series: 'prism_tls_certificate_expiry_seconds{instance="n1"}', values: '864000x240'}
      - {series: 'prism_limit_used{instance="n1", limit="quota_sandboxes", project="a"}', values: '100x240'}
      - {series: 'prism_limit_max{instance="n1", limit="quota_sandboxes", project="a"}', values: '100x240'}
      - {series: 'prism_limit_used{instance="n1", limit="room_slots"}', values: '95x240'}
      - {series: 'prism_limit_max{instance="n1", limit="room_slots"}', values: '100x240'}
      # The project that is nearest to the limit changes.
      - {series: 'prism_limit_used{instance="n1", limit="history_rows", project="a"}', values: '82x150 stale'}
      - {series: 'prism_limit_max{instance="n1", limit="history_rows", project="a"}', values: '100x240'}
      - {series: 'prism_limit_used{instance="n1", limit="history_rows", project="b"}', values: '_x151 82x89'}
      - {series: 'prism_limit_max{instance="n1", limit="history_rows", project="b"}', values: '100x240'}
      - {series: 'prism_limit_used{instance="w1", limit="disk"}', values: '90x240'}
      - {series: 'prism_limit_max{instance="w1", limit="disk"}', values: '100x240'}
      - {series: 'prism_limit_used{instance="w2", limit="disk"}', values: '600+1x240'}
      - {series: 'prism_limit_max{instance="w2", limit="disk"}', values: '1000.5x240'}
      - {series: 'prism_copies_missing_seconds{instance="n1"}', values: '0+15x240'}
      - {series: 'prism_agent_steps_total{instance="w1"}', values: '0+100x240'}
      - {series: 'prism_agent_step_gaps_total{instance="w1"}', values: '0+50x240'}
      - {series: 'prism_agent_segment_writes_total{instance="w1"}', values: '0+5x240'}
      - {series: 'prism_agent_segment_write_seconds_total{instance="w1"}', values: '0+10x240'}
      - {series: 'prism_agent_command_seconds_total{instance="w1"}', values: '0+300x240'}
      - {series: 'prism_agent_cpu_wait_seconds_total{instance="w1"}', values: '0+150x240'}
      - {series: 'prism_agent_files_wait_seconds_total{instance="w1"}', values: '0+1x240'}
      - {series: 'prism_agent_data_wait_seconds_total{instance="w1"}', values: '0+150x240'}
      - {series: 'prism_agent_data_damaged_layers{instance="w1"}', values: '1x240'}
      - {series: 'prism_node_group_failing{instance="n1", group="cpu"}', values: '1x240'}
      - {series: 'prism_node_group_limited{instance="n1", group="cpu"}', values: '1x240'}
      - {series: 'prism_audit_lost_total{instance="n1"}', values: '0+4x240'}
    alert_rule_test:
      - {eval_time: 40m, alertname: PrismNoLeader}
      - eval_time: 40m
        alertname: PrismQuorumAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations:
              summary: 1 control nodes acknowledge no entries. If one more fails, all changes stop.
              runbook: docs/operations/monitoring.md#prismquorumatrisk
      - eval_time: 40m
        alertname: PrismControlNodeUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, peer: n3}
            exp_annotations:
              summary: Control node n1 cannot work with n3.
              runbook: docs/operations/monitoring.md#prismcontrolnodeunreachable
      - eval_time: 40m
        alertname: PrismDaemonDown
        exp_alerts:
          - exp_labels: {severity: warning, job: prism-agent, instance: w1}
            exp_annotations:
              summary: prism-agent at w1 does not answer.
              runbook: docs/operations/monitoring.md#prismdaemondown
      - eval_time: 40m
        alertname: PrismSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: The disk of control node n1 needs 248.5ms for a write.
              runbook: docs/operations/monitoring.md#prismslowdisk
      - eval_time: 40m
        alertname: PrismSlowNodeDisk
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1}
            exp_annotations:
              summary: "Node w1 gets no new sandboxes: a write to its disk takes 3s."
              runbook: docs/operations/monitoring.md#prismslownodedisk
      - eval_time: 40m
        alertname: PrismQueueFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, op: create}
            exp_annotations:
              summary: The queue for create requests on n1 is full, or will be soon.
              runbook: docs/operations/monitoring.md#prismqueuefull
      - eval_time: 40m
        alertname: PrismNodeLost
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 1 nodes with sandboxes do not answer.
              runbook: docs/operations/monitoring.md#prismnodelost
      - eval_time: 40m
        alertname: PrismSandboxesLost
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Sandboxes were lost with their node. 7 are lost now.
              runbook: docs/operations/monitoring.md#prismsandboxeslost
      - eval_time: 40m
        alertname: PrismSandboxesWait
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 4 sandboxes have found no node.
              runbook: docs/operations/monitoring.md#prismsandboxeswait
      - eval_time: 40m
        alertname: PrismCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: The certificate of n1 expires in 10d 0h 0m 0s.
              runbook: docs/operations/monitoring.md#prismcertificateexpires
      - eval_time: 40m
        alertname: PrismQuotaExhausted
        exp_alerts:
          - exp_labels: {severity: info, project: a, limit: quota_sandboxes}
            exp_annotations:
              summary: Project a uses 100% of its quota_sandboxes.
              runbook: docs/operations/monitoring.md#prismquotaexhausted
      - eval_time: 40m
        alertname: PrismNodeGroupFails
        exp_alerts:
          - exp_labels: {severity: warning, group: cpu}
            exp_annotations:
              summary: "The node group cpu cannot grow: its provider fails."
              runbook: docs/operations/monitoring.md#prismnodegroupfails
      - eval_time: 40m
        alertname: PrismNodeGroupFull
        exp_alerts:
          - exp_labels: {severity: info, group: cpu}
            exp_annotations:
              summary: Sandboxes wait for the node group cpu, which must not have more nodes.
              runbook: docs/operations/monitoring.md#prismnodegroupfull
      - eval_time: 40m
        alertname: PrismAuditLogFails
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations:
              summary: n1 cannot write its audit log.
              runbook: docs/operations/monitoring.md#prismauditlogfails
      - eval_time: 40m
        alertname: PrismDataDamaged
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1}
            exp_annotations:
              summary: "The disk of w1 has damaged data, and no replica repairs it."
              runbook: docs/operations/monitoring.md#prismdatadamaged
      - eval_time: 40m
        alertname: PrismCopiesMissing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Snapshots, images or finished histories lack a replica.
              runbook: docs/operations/monitoring.md#prismcopiesmissing
      - eval_time: 40m
        alertname: PrismStepsHaveGaps
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1}
            exp_annotations:
              summary: 50% of the steps on w1 have no files.
              runbook: docs/operations/monitoring.md#prismstepshavegaps
      - eval_time: 40m
        alertname: PrismReplicationSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1}
            exp_annotations:
              summary: w1 needs 2s to replicate a step.
              runbook: docs/operations/monitoring.md#prismreplicationslow
      - eval_time: 40m
        alertname: PrismCommandsWait
        exp_alerts:
          - exp_labels: {severity: warning, instance: w1, cause: cpu}
            exp_annotations:
              summary: Commands on w1 wait for cpu for over a third of their time.
              runbook: docs/operations/monitoring.md#prismcommandswait
          - exp_labels: {severity: warning, instance: w1, cause: data}
            exp_annotations:
              summary: Commands on w1 wait for data for over a third of their time.
              runbook: docs/operations/monitoring.md#prismcommandswait
      - eval_time: 40m
        alertname: PrismDiskAlmostFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: w1, limit: disk}
            exp_annotations:
              summary: The disk of w1 is 90% full.
              runbook: docs/operations/monitoring.md#prismdiskalmostfull
      - eval_time: 40m
        alertname: PrismDiskFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, instance: w2, limit: disk}
            exp_annotations:
              summary: The disk of w2 is full in 1h 0m 7s.
              runbook: docs/operations/monitoring.md#prismdiskfillsup
      - eval_time: 40m
        alertname: PrismLimitNear
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, limit: history_rows}
            exp_annotations:
              summary: n1 is at 82% of the limit history_rows.
              runbook: docs/operations/monitoring.md#prismlimitnear
      - eval_time: 40m
        alertname: PrismClusterAlmostFull
        exp_alerts:
          - exp_labels: {severity: info, limit: room_slots}
            exp_annotations:
              summary: The cluster has given away 95% of its room_slots.
              runbook: docs/operations/monitoring.md#prismclusteralmostfull

  - name: All control nodes follow, or none answers
    interval: 15s
    input_series:
      - {series: 'prism_raft_is_leader{instance="n1"}', values: '1x4 0x36 _x200'}
    alert_rule_test:
      - {eval_time: 1m, alertname: PrismNoLeader}
      - &fires
        eval_time: 5m
        alertname: PrismNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The cluster has no leader. Nobody can create, change or delete sandboxes.
              runbook: docs/operations/monitoring.md#prismnoleader
      - <<: *fires
        eval_time: 30m

  - name: A new control node has an empty state at first, while old sandboxes are still lost
    interval: 1m
    input_series:
      - {series: 'prism_sandboxes{instance="n1", state="LOST"}', values: '3x30'}
      - {series: 'prism_sandboxes{instance="n2", state="LOST"}', values: '_x20 0 3x9'}
    alert_rule_test:
      - {eval_time: 25m, alertname: PrismSandboxesLost}

  - name: An upload fails once, and later all do
    interval: 1m
    input_series:
      - {series: 'prism_object_store_uploads_total{result="failed"}', values: '0 1x60 2+1x60'}
    alert_rule_test:
      - {eval_time: 40m, alertname: PrismObjectStoreFails}
      - eval_time: 100m
        alertname: PrismObjectStoreFails
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Snapshots or images do not reach the object store. The log of the leader says why.
              runbook: docs/operations/monitoring.md#prismobjectstorefails

  - name: Nodes take the place of the object store briefly, and later for ten minutes
    interval: 1m
    input_series:
      - {series: 'prism_logs_without_store{instance="n1"}', values: '0 2 0x7 3x10 0x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: PrismObjectStoreLacksSteps}
      - eval_time: 17m
        alertname: PrismObjectStoreLacksSteps
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The object store does not take the steps of histories, so they stay on nodes.
              runbook: docs/operations/monitoring.md#prismobjectstorelackssteps
      - {eval_time: 22m, alertname: PrismObjectStoreLacksSteps}

  - name: Steps wait briefly for a replica, and later for ten minutes
    interval: 1m
    input_series:
      - {series: 'prism_history_lag_seconds{instance="n1"}', values: '0 30 90 0x6 30+60x10 0x10'}
      - {series: 'prism_history_lag_seconds{instance="n2"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 2m, alertname: PrismHistoryProtectionLags}
      - eval_time: 14m
        alertname: PrismHistoryProtectionLags
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Steps of histories have no second replica, and would be lost with their node. prismctl info says why.
              runbook: docs/operations/monitoring.md#prismhistoryprotectionlags
      - {eval_time: 22m, alertname: PrismHistoryProtectionLags}

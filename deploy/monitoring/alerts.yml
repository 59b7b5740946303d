# Prometheus alert rules. See docs/how-to/monitor.md.
#
# Cluster alerts drop the labels that identify a member, so that they fire once per group and survive a leader change.
groups:
  - name: slotkeeper
    rules:
      - alert: SlotkeeperMemberDown
        expr: up{job=~".*slotkeeper.*"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          runbook: docs/troubleshooting.md#a-member-is-down

      # A target that has left service discovery has no `up` series, so the rule remembers each group for a day.
      - alert: SlotkeeperGroupDown
        expr: |
          max without (instance, pod) (max_over_time(up{job=~".*slotkeeper.*"}[1d]))
          unless max without (instance, pod) (up{job=~".*slotkeeper.*"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape any member of {{ $labels.job }}"
          runbook: docs/troubleshooting.md#the-group-is-down

      - alert: SlotkeeperNoLeader
        expr: slotkeeper_raft_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          runbook: docs/troubleshooting.md#the-group-is-unhealthy

      - alert: SlotkeeperMemberDiverged
        expr: max without (instance, pod) (slotkeeper_raft_member_diverged) == 1
        labels: {severity: critical}
        annotations:
          summary: "The state of member {{ $labels.member }} differs from that of other members"
          runbook: docs/troubleshooting.md#the-state-of-a-member-differs

      - alert: SlotkeeperFrequentElections
        expr: max without (instance, pod) (changes(slotkeeper_raft_term[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "More than 3 elections in 15 minutes"
          runbook: docs/troubleshooting.md#the-group-is-slow

      - alert: SlotkeeperMemberStale
        expr: slotkeeper_raft_staleness_seconds > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} may serve an old topology"
          runbook: docs/troubleshooting.md#the-group-is-slow

      - alert: SlotkeeperSlowDisk
        expr: histogram_quantile(0.99, rate(slotkeeper_store_commit_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Disk syncs on {{ $labels.instance }} take more than 100 ms"
          runbook: docs/troubleshooting.md#the-group-is-slow

      - alert: SlotkeeperCertificateExpiring
        expr: slotkeeper_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.listener }} certificate of {{ $labels.instance }} expires within 14 days"
          runbook: docs/troubleshooting.md#a-certificate-expires-soon

      - alert: SlotkeeperWebhookFailing
        expr: increase(slotkeeper_webhook_failures_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot deliver notifications"
          runbook: docs/troubleshooting.md#notifications-do-not-arrive

      - alert: SlotkeeperNotificationDropped
        expr: increase(slotkeeper_webhook_dropped_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} dropped a notification"
          runbook: docs/troubleshooting.md#notifications-do-not-arrive

      - alert: SlotkeeperRolloutBlocked
        expr: max without (instance, pod) (slotkeeper_plans{reason="blocked"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The rollout in cluster {{ $labels.cluster }} is blocked"
          runbook: docs/troubleshooting.md#a-rollout-is-blocked

      - alert: SlotkeeperRolloutStalled
        expr: |
          max without (instance, pod, state, reason) (
            (
              slotkeeper_plans{reason=~"moving|interrupted"} > 0
              unless ignoring (state, reason) slotkeeper_rollout_window_closed == 1
            )
            or slotkeeper_plans{reason=~"aborting|rolling-back"} > 0
          )
          unless max without (instance, pod, state) (changes(slotkeeper_rollout_actions[5m])) > 0
          unless max without (instance, pod) (increase(slotkeeper_migrated_keys_total[5m])) > 0
          unless max without (instance, pod) (slotkeeper_rollout_in_overlap) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The rollout in cluster {{ $labels.cluster }} makes no progress"
          runbook: docs/troubleshooting.md#a-rollout-is-stalled

      - alert: SlotkeeperDataLoss
        expr: |
          max without (instance, pod) (slotkeeper_rollout_data_loss_reports)
          > min without (instance, pod) (min_over_time(slotkeeper_rollout_data_loss_reports[1h]))
        labels: {severity: critical}
        annotations:
          summary: "A rollout in cluster {{ $labels.cluster }} lost keys"
          runbook: docs/troubleshooting.md#a-rollout-reports-data-loss

      - alert: SlotkeeperPlanNeedsPerson
        expr: max without (instance, pod) (slotkeeper_plans_needing_person) > 0
        for: 4h
        labels: {severity: info}
        annotations:
          summary: "A plan in cluster {{ $labels.cluster }} has waited for a person for 4 hours"
          runbook: docs/troubleshooting.md#a-plan-needs-a-person

      - alert: SlotkeeperSlotsUnassigned
        expr: max without (instance, pod) (slotkeeper_cluster_unassigned_slots > 0 and slotkeeper_cluster_shards > 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has unassigned slots"
          runbook: docs/troubleshooting.md#slots-are-unassigned

      - alert: SlotkeeperPrimaryDown
        expr: |
          max without (instance, pod) (slotkeeper_node_up{role="primary"}) == 0
          unless on (job, cluster, node) slotkeeper_node_maintenance
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Primary {{ $labels.address }} of cluster {{ $labels.cluster }} is unreachable"
          runbook: docs/troubleshooting.md#a-node-is-unreachable

      - alert: SlotkeeperReplicaDown
        expr: |
          max without (instance, pod) (slotkeeper_node_up{role="replica"}) == 0
          unless on (job, cluster, node) slotkeeper_node_maintenance
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.address }} of cluster {{ $labels.cluster }} is unreachable"
          runbook: docs/troubleshooting.md#a-node-is-unreachable

      - alert: SlotkeeperNodeUnhealthy
        expr: >-
          max without (instance, pod)
          (slotkeeper_node_condition{condition=~"out-of-memory|refusing-writes|replication-down|wrong-identity"})
          unless on (job, cluster, node) slotkeeper_node_maintenance
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.address }} of cluster {{ $labels.cluster }} is in condition {{ $labels.condition }}"
          runbook: docs/troubleshooting.md#a-node-is-not-healthy

      - alert: SlotkeeperShardWithoutReplica
        expr: max without (instance, pod, kind) (slotkeeper_cluster_problems{kind="single-node-shard"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A shard of cluster {{ $labels.cluster }} has no replica"
          runbook: docs/troubleshooting.md#a-shard-has-no-replica

      - alert: SlotkeeperShardNearlyFull
        expr: max without (instance, pod, kind) (slotkeeper_cluster_problems{kind="memory"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A shard of cluster {{ $labels.cluster }} will soon refuse writes for lack of memory"
          runbook: docs/troubleshooting.md#a-shard-is-nearly-full

      - alert: SlotkeeperKeysLost
        expr: max without (instance, pod) (slotkeeper_cluster_key_losses - min_over_time(slotkeeper_cluster_key_losses[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "A shard of cluster {{ $labels.cluster }} has lost its keys"
          runbook: docs/troubleshooting.md#a-shard-has-lost-its-keys

      - alert: SlotkeeperMaintenanceOverdue
        expr: max without (instance, pod) (slotkeeper_maintenance_overdue) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A maintenance in cluster {{ $labels.cluster }} is overdue"
          runbook: docs/troubleshooting.md#a-maintenance-is-overdue

      - alert: SlotkeeperTopologyDrift
        expr: max without (instance, pod) (slotkeeper_cluster_drift{kind!="unreachable"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has drift of kind {{ $labels.kind }}"
          runbook: docs/troubleshooting.md#a-cluster-has-drift

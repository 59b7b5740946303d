# Run with `promtool test rules`. Each alert must be silent at first, then fire only for the unhealthy series.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: up{job="slotkeeper",instance="a"}
        values: 0x9
      - series: up{job="slotkeeper",instance="b"}
        values: 1x9
    alert_rule_test:
      - {alertname: SlotkeeperMemberDown, eval_time: 2m, exp_alerts: []}
      - alertname: SlotkeeperMemberDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, instance: "a"}
            exp_annotations:
              summary: Prometheus cannot scrape a
              runbook: docs/troubleshooting.md#a-member-is-down

  # One group stops and later returns with one member. Another keeps one member, and a third has never answered.
  - interval: 1m
    input_series:
      - series: up{job="slotkeeper",instance="a"}
        values: 1 1 0x7 1x4
      - series: up{job="slotkeeper",instance="b"}
        values: 1 1 0x12
      - series: up{job="slotkeeper-eu",instance="c"}
        values: 0x14
      - series: up{job="slotkeeper-eu",instance="d"}
        values: 1x14
      - series: up{job="slotkeeper-new",instance="e"}
        values: _x3 0x11
      - series: up{job="redis",instance="f"}
        values: 0x14
    alert_rule_test:
      - {alertname: SlotkeeperGroupDown, eval_time: 3m, exp_alerts: []}
      - alertname: SlotkeeperGroupDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper}
            exp_annotations:
              summary: Prometheus cannot scrape any member of slotkeeper
              runbook: docs/troubleshooting.md#the-group-is-down
      - alertname: SlotkeeperGroupDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper-new}
            exp_annotations:
              summary: Prometheus cannot scrape any member of slotkeeper-new
              runbook: docs/troubleshooting.md#the-group-is-down

  # All pods of one namespace leave service discovery. In another, a pod with a new address replaces the old one.
  - interval: 1m
    input_series:
      - series: up{job="slotkeeper",namespace="gone",pod="slotkeeper-0",instance="a"}
        values: 1 1 stale
      - series: up{job="slotkeeper",namespace="gone",pod="slotkeeper-1",instance="b"}
        values: 1 1 stale
      - series: up{job="slotkeeper",namespace="moved",pod="slotkeeper-0",instance="c"}
        values: 1 1 stale
      - series: up{job="slotkeeper",namespace="moved",pod="slotkeeper-0",instance="d"}
        values: _x3 1x1500
    alert_rule_test:
      - {alertname: SlotkeeperGroupDown, eval_time: 3m, exp_alerts: []}
      - alertname: SlotkeeperGroupDown
        eval_time: 4m
        exp_alerts: &gone
          - exp_labels: {severity: critical, job: slotkeeper, namespace: gone}
            exp_annotations:
              summary: Prometheus cannot scrape any member of slotkeeper
              runbook: docs/troubleshooting.md#the-group-is-down
      - {alertname: SlotkeeperGroupDown, eval_time: 23h, exp_alerts: *gone}
      - {alertname: SlotkeeperGroupDown, eval_time: 25h, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: slotkeeper_raft_has_leader{job="slotkeeper",instance="a"}
        values: 1 0 1 0 0 0
    alert_rule_test:
      - {alertname: SlotkeeperNoLeader, eval_time: 1m, exp_alerts: []}
      - alertname: SlotkeeperNoLeader
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper, instance: "a"}
            exp_annotations:
              summary: a has no leader
              runbook: docs/troubleshooting.md#the-group-is-unhealthy

  - interval: 1m
    input_series:
      - series: slotkeeper_raft_term{job="slotkeeper",instance="a"}
        values: 1+1x9
    alert_rule_test:
      - {alertname: SlotkeeperFrequentElections, eval_time: 3m, exp_alerts: []}
      - alertname: SlotkeeperFrequentElections
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper}
            exp_annotations:
              summary: More than 3 elections in 15 minutes
              runbook: docs/troubleshooting.md#the-group-is-slow

  - interval: 1m
    input_series:
      - series: slotkeeper_raft_staleness_seconds{job="slotkeeper",instance="a"}
        values: 0+60x9
      - series: slotkeeper_raft_staleness_seconds{job="slotkeeper",instance="b"}
        values: 1x9
    alert_rule_test:
      - {alertname: SlotkeeperMemberStale, eval_time: 2m, exp_alerts: []}
      - alertname: SlotkeeperMemberStale
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, instance: "a"}
            exp_annotations:
              summary: a may serve an old topology
              runbook: docs/troubleshooting.md#the-group-is-slow

  - interval: 1m
    input_series:
      - series: slotkeeper_store_commit_duration_seconds_bucket{job="slotkeeper",instance="a",le="0.1"}
        values: 0+9x20
      - series: slotkeeper_store_commit_duration_seconds_bucket{job="slotkeeper",instance="a",le="1"}
        values: 0+10x20
      - series: slotkeeper_store_commit_duration_seconds_bucket{job="slotkeeper",instance="a",le="+Inf"}
        values: 0+10x20
      - series: slotkeeper_store_commit_duration_seconds_bucket{job="slotkeeper",instance="b",le="0.1"}
        values: 0+10x20
      - series: slotkeeper_store_commit_duration_seconds_bucket{job="slotkeeper",instance="b",le="+Inf"}
        values: 0+10x20
    alert_rule_test:
      - {alertname: SlotkeeperSlowDisk, eval_time: 9m, exp_alerts: []}
      - alertname: SlotkeeperSlowDisk
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, instance: "a"}
            exp_annotations:
              summary: Disk syncs on a take more than 100 ms
              runbook: docs/troubleshooting.md#the-group-is-slow

  - interval: 1m
    input_series:
      - series: slotkeeper_tls_certificate_expiry_timestamp_seconds{job="slotkeeper",instance="a",listener="api"}
        values: 1209900x9
    alert_rule_test:
      - {alertname: SlotkeeperCertificateExpiring, eval_time: 4m, exp_alerts: []}
      - alertname: SlotkeeperCertificateExpiring
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, instance: "a", listener: "api"}
            exp_annotations:
              summary: The api certificate of a expires within 14 days
              runbook: docs/troubleshooting.md#a-certificate-expires-soon

  - interval: 1m
    input_series:
      - series: slotkeeper_webhook_failures_total{job="slotkeeper",instance="a"}
        values: 0+1x20
      - series: slotkeeper_webhook_failures_total{job="slotkeeper",instance="b"}
        values: 0 3x20
    alert_rule_test:
      - {alertname: SlotkeeperWebhookFailing, eval_time: 9m, exp_alerts: []}
      - alertname: SlotkeeperWebhookFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, instance: "a"}
            exp_annotations:
              summary: a cannot deliver notifications
              runbook: docs/troubleshooting.md#notifications-do-not-arrive

  - interval: 1m
    input_series:
      - series: slotkeeper_webhook_dropped_total{job="slotkeeper",instance="a"}
        values: 0 0 0 1 1
    alert_rule_test:
      - {alertname: SlotkeeperNotificationDropped, eval_time: 2m, exp_alerts: []}
      - alertname: SlotkeeperNotificationDropped
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, instance: "a"}
            exp_annotations:
              summary: a dropped a notification
              runbook: docs/troubleshooting.md#notifications-do-not-arrive

  - interval: 1m
    input_series:
      - series: slotkeeper_plans{job="slotkeeper",instance="a",cluster="c",state="stopped",reason="blocked"}
        values: 0 1x9
      - series: slotkeeper_plans{job="slotkeeper",instance="b",cluster="c",state="stopped",reason="blocked"}
        values: 0 1x9
      - series: slotkeeper_plans{job="slotkeeper",instance="a",cluster="d",state="stopped",reason="paused"}
        values: 1x9
    alert_rule_test:
      - {alertname: SlotkeeperRolloutBlocked, eval_time: 1m, exp_alerts: []}
      - alertname: SlotkeeperRolloutBlocked
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper, cluster: "c", state: stopped, reason: blocked}
            exp_annotations:
              summary: The rollout in cluster c is blocked
              runbook: docs/troubleshooting.md#a-rollout-is-blocked

  - interval: 1m
    input_series:
      - series: slotkeeper_plans{job="slotkeeper",instance="a",cluster="c",state="running",reason="moving"}
        values: 1x20
      - series: slotkeeper_plans{job="slotkeeper",instance="a",cluster="advancing",state="running",reason="moving"}
        values: 1x20
      - series: slotkeeper_plans{job="slotkeeper",instance="a",cluster="copying",state="running",reason="moving"}
        values: 1x20
      - series: slotkeeper_plans{job="slotkeeper",instance="a",cluster="closed",state="running",reason="moving"}
        values: 1x20
      - series: slotkeeper_rollout_actions{job="slotkeeper",instance="a",cluster="c",state="done"}
        values: 3x20
      - series: slotkeeper_rollout_window_closed{job="slotkeeper",instance="a",cluster="c"}
        values: 0x20
      - series: slotkeeper_rollout_actions{job="slotkeeper",instance="a",cluster="advancing",state="done"}
        values: 0+1x20
      - series: slotkeeper_migrated_keys_total{job="slotkeeper",instance="a",cluster="copying"}
        values: 0+9x20
      - series: slotkeeper_rollout_window_closed{job="slotkeeper",instance="a",cluster="closed"}
        values: 1x20
      - series: slotkeeper_plans{job="slotkeeper",instance="a",cluster="overlap",state="running",reason="moving"}
        values: 1x20
      - series: slotkeeper_rollout_in_overlap{job="slotkeeper",instance="a",cluster="overlap"}
        values: 1x20
    alert_rule_test:
      - {alertname: SlotkeeperRolloutStalled, eval_time: 14m, exp_alerts: []}
      - alertname: SlotkeeperRolloutStalled
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, cluster: "c"}
            exp_annotations:
              summary: The rollout in cluster c makes no progress
              runbook: docs/troubleshooting.md#a-rollout-is-stalled

  - interval: 1m
    input_series:
      - series: slotkeeper_rollout_data_loss_reports{job="slotkeeper",instance="a",cluster="c"}
        values: 0 0 1x9
      - series: slotkeeper_rollout_data_loss_reports{job="slotkeeper",instance="a",cluster="d"}
        values: 2x9
    alert_rule_test:
      - {alertname: SlotkeeperDataLoss, eval_time: 1m, exp_alerts: []}
      - alertname: SlotkeeperDataLoss
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper, cluster: "c"}
            exp_annotations:
              summary: A rollout in cluster c lost keys
              runbook: docs/troubleshooting.md#a-rollout-reports-data-loss

  - interval: 1m
    input_series:
      - series: slotkeeper_plans_needing_person{job="slotkeeper",instance="a",cluster="c"}
        values: 1x250
      - series: slotkeeper_plans_needing_person{job="slotkeeper",instance="a",cluster="d"}
        values: 0x250
    alert_rule_test:
      - {alertname: SlotkeeperPlanNeedsPerson, eval_time: 239m, exp_alerts: []}
      - alertname: SlotkeeperPlanNeedsPerson
        eval_time: 241m
        exp_alerts:
          - exp_labels: {severity: info, job: slotkeeper, cluster: "c"}
            exp_annotations:
              summary: A plan in cluster c has waited for a person for 4 hours
              runbook: docs/troubleshooting.md#a-plan-needs-a-person

  - interval: 1m
    input_series:
      - series: slotkeeper_cluster_unassigned_slots{job="slotkeeper",instance="a",cluster="c"}
        values: 7x9
      - series: slotkeeper_cluster_shards{job="slotkeeper",instance="a",cluster="c"}
        values: 3x9
      - series: slotkeeper_cluster_unassigned_slots{job="slotkeeper",instance="a",cluster="empty"}
        values: 16384x9
      - series: slotkeeper_cluster_shards{job="slotkeeper",instance="a",cluster="empty"}
        values: 0x9
    alert_rule_test:
      - {alertname: SlotkeeperSlotsUnassigned, eval_time: 4m, exp_alerts: []}
      - alertname: SlotkeeperSlotsUnassigned
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper, cluster: "c"}
            exp_annotations:
              summary: Cluster c has unassigned slots
              runbook: docs/troubleshooting.md#slots-are-unassigned

  - interval: 1m
    input_series:
      - series: slotkeeper_node_up{job="slotkeeper",instance="a",cluster="c",address="h:1",role="primary"}
        values: 0x9
      - series: slotkeeper_node_up{job="slotkeeper",instance="a",cluster="c",address="h:2",role="primary"}
        values: 1x9
    alert_rule_test:
      - {alertname: SlotkeeperPrimaryDown, eval_time: 0m, exp_alerts: []}
      - alertname: SlotkeeperPrimaryDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper, cluster: "c", address: "h:1", role: "primary"}
            exp_annotations:
              summary: Primary h:1 of cluster c is unreachable
              runbook: docs/troubleshooting.md#a-node-is-unreachable

  - interval: 1m
    input_series:
      - series: slotkeeper_node_up{job="slotkeeper",instance="a",cluster="c",address="h:1",role="replica"}
        values: 0x9
      - series: slotkeeper_node_up{job="slotkeeper",instance="a",cluster="c",address="h:2",role="replica"}
        values: 1x9
    alert_rule_test:
      - {alertname: SlotkeeperReplicaDown, eval_time: 4m, exp_alerts: []}
      - alertname: SlotkeeperReplicaDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, cluster: "c", address: "h:1", role: "replica"}
            exp_annotations:
              summary: Replica h:1 of cluster c is unreachable
              runbook: docs/troubleshooting.md#a-node-is-unreachable

  - interval: 1m
    input_series:
      - series: slotkeeper_cluster_drift{job="slotkeeper",instance="a",cluster="c",kind="open-slot"}
        values: 1 1 1 stale
      - series: slotkeeper_cluster_drift{job="slotkeeper",instance="b",cluster="c",kind="open-slot"}
        values: _ _ _ 1x9
      - series: slotkeeper_cluster_drift{job="slotkeeper",instance="a",cluster="c",kind="unreachable"}
        values: 1x9
    alert_rule_test:
      - {alertname: SlotkeeperTopologyDrift, eval_time: 4m, exp_alerts: []}
      - alertname: SlotkeeperTopologyDrift
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, cluster: "c", kind: "open-slot"}
            exp_annotations:
              summary: Cluster c has drift of kind open-slot
              runbook: docs/troubleshooting.md#a-cluster-has-drift

  - interval: 1m
    input_series:
      - series: slotkeeper_node_condition{job="slotkeeper",instance="a",cluster="c",address="h:1",condition="out-of-memory"}
        values: 1x9
      - series: slotkeeper_node_condition{job="slotkeeper",instance="b",cluster="c",address="h:1",condition="out-of-memory"}
        values: 1x9
      - series: slotkeeper_node_condition{job="slotkeeper",instance="a",cluster="c",address="h:2",condition="synchronizing"}
        values: 1x9
    alert_rule_test:
      - {alertname: SlotkeeperNodeUnhealthy, eval_time: 1m, exp_alerts: []}
      - alertname: SlotkeeperNodeUnhealthy
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, cluster: "c", address: "h:1", condition: "out-of-memory"}
            exp_annotations:
              summary: Node h:1 of cluster c is in condition out-of-memory
              runbook: docs/troubleshooting.md#a-node-is-not-healthy

  # Nodes 1 to 3 are in maintenance for 10 minutes and do not recover. Node 4 is in maintenance only elsewhere.
  - interval: 1m
    input_series:
      - series: slotkeeper_node_up{job="slotkeeper",instance="a",cluster="c",node="1",address="h:1",role="primary"}
        values: 0x20
      - series: slotkeeper_node_up{job="slotkeeper",instance="a",cluster="c",node="2",address="h:2",role="replica"}
        values: 0x20
      - series: >-
          slotkeeper_node_condition{job="slotkeeper",cluster="c",node="3",address="h:3",condition="replication-down"}
        values: 1x20
      - series: slotkeeper_node_up{job="slotkeeper",instance="a",cluster="c",node="4",address="h:4",role="replica"}
        values: 0x20
      - series: slotkeeper_node_maintenance{job="slotkeeper",instance="b",cluster="c",node="1"}
        values: 1x9 stale
      - series: slotkeeper_node_maintenance{job="slotkeeper",instance="b",cluster="c",node="2"}
        values: 1x9 stale
      - series: slotkeeper_node_maintenance{job="slotkeeper",instance="b",cluster="c",node="3"}
        values: 1x9 stale
      - series: slotkeeper_node_maintenance{job="slotkeeper",instance="b",cluster="other",node="4"}
        values: 1x20
      - series: slotkeeper_node_maintenance{job="slotkeeper-other",instance="c",cluster="c",node="4"}
        values: 1x20
    alert_rule_test:
      - {alertname: SlotkeeperPrimaryDown, eval_time: 9m, exp_alerts: []}
      - {alertname: SlotkeeperNodeUnhealthy, eval_time: 9m, exp_alerts: []}
      - alertname: SlotkeeperReplicaDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, cluster: "c", node: "4", address: "h:4", role: "replica"}
            exp_annotations:
              summary: Replica h:4 of cluster c is unreachable
              runbook: docs/troubleshooting.md#a-node-is-unreachable
      - alertname: SlotkeeperPrimaryDown
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper, cluster: "c", node: "1", address: "h:1", role: "primary"}
            exp_annotations:
              summary: Primary h:1 of cluster c is unreachable
              runbook: docs/troubleshooting.md#a-node-is-unreachable
      - alertname: SlotkeeperReplicaDown
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, cluster: "c", node: "2", address: "h:2", role: "replica"}
            exp_annotations:
              summary: Replica h:2 of cluster c is unreachable
              runbook: docs/troubleshooting.md#a-node-is-unreachable
          - exp_labels: {severity: warning, job: slotkeeper, cluster: "c", node: "4", address: "h:4", role: "replica"}
            exp_annotations:
              summary: Replica h:4 of cluster c is unreachable
              runbook: docs/troubleshooting.md#a-node-is-unreachable
      - alertname: SlotkeeperNodeUnhealthy
        eval_time: 16m
        exp_alerts:
          - exp_labels:
              {severity: warning, job: slotkeeper, cluster: c, node: "3", address: "h:3", condition: replication-down}
            exp_annotations:
              summary: Node h:3 of cluster c is in condition replication-down
              runbook: docs/troubleshooting.md#a-node-is-not-healthy

  - interval: 1m
    input_series:
      - series: slotkeeper_maintenance_overdue{job="slotkeeper",instance="a",cluster="c"}
        values: 0 0 1 1 1 0
      - series: slotkeeper_maintenance_overdue{job="slotkeeper",instance="b",cluster="c"}
        values: 0 0 1 1 1 0
      - series: slotkeeper_maintenance_overdue{job="slotkeeper",instance="a",cluster="other"}
        values: 0x5
    alert_rule_test:
      - {alertname: SlotkeeperMaintenanceOverdue, eval_time: 2m, exp_alerts: []}
      - alertname: SlotkeeperMaintenanceOverdue
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, cluster: "c"}
            exp_annotations:
              summary: A maintenance in cluster c is overdue
              runbook: docs/troubleshooting.md#a-maintenance-is-overdue
      - {alertname: SlotkeeperMaintenanceOverdue, eval_time: 5m, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: slotkeeper_cluster_key_losses{job="slotkeeper",instance="a",cluster="c"}
        values: 1x4 2x70
    alert_rule_test:
      - {alertname: SlotkeeperKeysLost, eval_time: 4m, exp_alerts: []}
      - alertname: SlotkeeperKeysLost
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper, cluster: "c"}
            exp_annotations:
              summary: A shard of cluster c has lost its keys
              runbook: docs/troubleshooting.md#a-shard-has-lost-its-keys
      - {alertname: SlotkeeperKeysLost, eval_time: 70m, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: slotkeeper_cluster_problems{job="slotkeeper",instance="a",cluster="c",kind="single-node-shard"}
        values: 1x9
      - series: slotkeeper_cluster_problems{job="slotkeeper",instance="b",cluster="c",kind="single-node-shard"}
        values: 1x9
      - series: slotkeeper_cluster_problems{job="slotkeeper",instance="a",cluster="other",kind="memory"}
        values: 1x9
    alert_rule_test:
      - {alertname: SlotkeeperShardWithoutReplica, eval_time: 4m, exp_alerts: []}
      - alertname: SlotkeeperShardWithoutReplica
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: slotkeeper, cluster: "c"}
            exp_annotations:
              summary: A shard of cluster c has no replica
              runbook: docs/troubleshooting.md#a-shard-has-no-replica
      - {alertname: SlotkeeperShardNearlyFull, eval_time: 0m, exp_alerts: []}
      - alertname: SlotkeeperShardNearlyFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper, cluster: "other"}
            exp_annotations:
              summary: A shard of cluster other will soon refuse writes for lack of memory
              runbook: docs/troubleshooting.md#a-shard-is-nearly-full

  - interval: 1m
    input_series:
      - series: slotkeeper_raft_member_diverged{job="slotkeeper",instance="a",member="2"}
        values: 0x5
      - series: slotkeeper_raft_member_diverged{job="slotkeeper",instance="a",member="3"}
        values: 0 0 1x3
      - series: slotkeeper_raft_member_diverged{job="slotkeeper",instance="b",member="3"}
        values: 0 0 1x3
    alert_rule_test:
      - {alertname: SlotkeeperMemberDiverged, eval_time: 1m, exp_alerts: []}
      - alertname: SlotkeeperMemberDiverged
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: slotkeeper, member: "3"}
            exp_annotations:
              summary: The state of member 3 differs from that of other members
              runbook: docs/troubleshooting.md#the-state-of-a-member-differs

# Unit tests of the alerting rules: promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a firewalled shard is named once, however many peers report it
    interval: 1m
    input_series:
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="under_replicated", peer=""}'
        values: 0x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="under_replicated", peer="b"}'
        values: _ 1x9 stale
      - series: 'paramserver_health_problems{job="lab", instance="b", kind="under_replicated", peer="b"}'
        values: _ 1x9 stale
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="peer_unreachable", peer="b"}'
        values: _ 1x9 stale
    alert_rule_test:
      - { eval_time: 1m, alertname: ParamserverPeerUnreachable }
      - eval_time: 2m
        alertname: ParamserverPeerUnreachable
        exp_alerts:
          - exp_labels: { job: lab, peer: b, severity: warning }
            exp_annotations:
              summary: "Other peers cannot reach b."
              description: "Run `paramserver doctor --join` on its machine."
      - { eval_time: 5m, alertname: ParamserverUnderReplicated }
      - eval_time: 6m
        alertname: ParamserverUnderReplicated
        exp_alerts:
          - exp_labels: { job: lab, peer: b, severity: warning }
            exp_annotations:
              summary: "Slices have too few replicas, because of b."
              description: "Another failure may lose updates. `paramserver status` names the tables and the cause."
      - { eval_time: 12m, alertname: ParamserverUnderReplicated }
      - { eval_time: 12m, alertname: ParamserverPeerUnreachable }

  - name: a short repair is no alert, but too few shards are
    interval: 1m
    input_series:
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="under_replicated", peer=""}'
        values: 0 1 1 1 0 1x10
    alert_rule_test:
      - { eval_time: 3m, alertname: ParamserverUnderReplicated }
      - { eval_time: 9m, alertname: ParamserverUnderReplicated }
      - eval_time: 10m
        alertname: ParamserverUnderReplicated
        exp_alerts:
          - exp_labels: { job: lab, severity: warning }
            exp_annotations:
              summary: "Slices have too few replicas."
              description: "Another failure may lose updates. `paramserver status` names the tables and the cause."

  - name: each other kind of problem alerts once it has lasted
    interval: 1m
    input_series:
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="unavailable", peer="b"}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="table_stopped", peer=""}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="restore_failed", peer=""}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="no_leader", peer=""}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="invalid_document", peer=""}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="checkpoint_failed", peer=""}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="storage_unavailable", peer="b"}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="shard_full", peer="b"}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="slow_link", peer="b"}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="idle_gpu", peer=""}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="lone_host", peer=""}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="driver_gone", peer=""}'
        values: 0x19 1 0x19
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="no_workers", peer=""}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="replicas_differ", peer="b"}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="no_progress", peer=""}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="replay_mismatch", peer="b"}'
        values: 0x19 1x20
      - series: 'paramserver_health_problems{job="lab", instance="a", kind="peer_refused", peer="b"}'
        values: 0x19 1x20
    alert_rule_test:
      - { eval_time: 20m, alertname: ParamserverPeerRefused }
      - eval_time: 21m
        alertname: ParamserverPeerRefused
        exp_alerts:
          - exp_labels: { job: lab, peer: b, severity: critical }
            exp_annotations:
              summary: "Peer b has another cluster's data, or a diverged table."
              description: "Both sides keep their data. `paramserver status` says what to do."
      - { eval_time: 29m, alertname: ParamserverReplayMismatch }
      - eval_time: 30m
        alertname: ParamserverReplayMismatch
        exp_alerts:
          - exp_labels: { job: lab, peer: b, severity: warning }
            exp_annotations:
              summary: "Shard b cannot reproduce the updates of its primaries."
              description: "Replication to it falls back to the full state. Check its hardware and its versions."
      - { eval_time: 19m, alertname: ParamserverDriverGone }
      - eval_time: 20m
        alertname: ParamserverDriverGone
        exp_alerts:
          - exp_labels: { job: lab, severity: warning }
            exp_annotations:
              summary: "A run has lost its driver."
              description: "`paramserver status` says whether the run ends or pauses."
      - { eval_time: 19m, alertname: ParamserverNoWorkers }
      - eval_time: 21m
        alertname: ParamserverNoWorkers
        exp_alerts:
          - exp_labels: { job: lab, severity: warning }
            exp_annotations:
              summary: "A run has lost all its workers."
              description: "`paramserver status` says why they left."
      - { eval_time: 29m, alertname: ParamserverReplicasDiffer }
      - eval_time: 30m
        alertname: ParamserverReplicasDiffer
        exp_alerts:
          - exp_labels: { job: lab, peer: b, severity: info }
            exp_annotations:
              summary: "Peer b has another cluster.replicas than the leader."
              description: "New tables get the value of whichever peer leads."
      - { eval_time: 29m, alertname: ParamserverNoProgress }
      - eval_time: 30m
        alertname: ParamserverNoProgress
        exp_alerts:
          - exp_labels: { job: lab, severity: warning }
            exp_annotations:
              summary: "A run waits for a worker that makes no progress."
              description: "`paramserver status` says where it is."
      - { eval_time: 29m, alertname: ParamserverLoneHost }
      - eval_time: 30m
        alertname: ParamserverLoneHost
        exp_alerts:
          - exp_labels: { job: lab, severity: info }
            exp_annotations:
              summary: "A run trains on one host, whose crash would repeat steps."
              description: "`cluster.min_in_use = 2` keeps a second host in use."
      - { eval_time: 29m, alertname: ParamserverIdleGpu }
      - eval_time: 30m
        alertname: ParamserverIdleGpu
        exp_alerts:
          - exp_labels: { job: lab, severity: warning }
            exp_annotations:
              summary: "A script's worker has a GPU, but computes on the CPU."
              description: "`paramserver status` says why."
      - { eval_time: 29m, alertname: ParamserverSlowLink }
      - eval_time: 30m
        alertname: ParamserverSlowLink
        exp_alerts:
          - exp_labels: { job: lab, peer: b, severity: warning }
            exp_annotations:
              summary: "The link of shard b holds training back."
              description: "Restart it with a `cluster.placement_group` of its own."
      - { eval_time: 20m, alertname: ParamserverStorageUnavailable }
      - eval_time: 21m
        alertname: ParamserverStorageUnavailable
        exp_alerts:
          - exp_labels: { job: lab, peer: b, severity: critical }
            exp_annotations:
              summary: "Shard b cannot use its storage."
              description: "It can neither write nor load checkpoints. `paramserver status` shows the error."
      - { eval_time: 20m, alertname: ParamserverShardFull }
      - eval_time: 21m
        alertname: ParamserverShardFull
        exp_alerts:
          - exp_labels: { job: lab, peer: b, severity: warning }
            exp_annotations:
              summary: "Shard b is over 90 % full."
              description: "A full shard refuses new rows. Add a shard, or raise `cluster.shard_memory`."
      - { eval_time: 20m, alertname: ParamserverTableUnavailable }
      - eval_time: 21m
        alertname: ParamserverTableUnavailable
        exp_alerts:
          - exp_labels: { job: lab, peer: b, severity: critical }
            exp_annotations:
              summary: "Slices have no live replica, because b is gone or unreachable."
              description: "Requests for them fail. `paramserver status` names the tables."
      - { eval_time: 20m, alertname: ParamserverTableStopped }
      - eval_time: 21m
        alertname: ParamserverTableStopped
        exp_alerts:
          - exp_labels: { job: lab, severity: critical }
            exp_annotations:
              summary: "A table accepts no more updates."
              description: "`paramserver status` names the table and the reason."
      - { eval_time: 20m, alertname: ParamserverRestoreFailed }
      - eval_time: 21m
        alertname: ParamserverRestoreFailed
        exp_alerts:
          - exp_labels: { job: lab, severity: critical }
            exp_annotations:
              summary: "A table cannot be restored from its checkpoint."
              description: "`paramserver status` shows the error."
      - { eval_time: 20m, alertname: ParamserverNoLeader }
      - eval_time: 21m
        alertname: ParamserverNoLeader
        exp_alerts:
          - exp_labels: { job: lab, severity: critical }
            exp_annotations:
              summary: "The cluster has no leader."
              description: "Failures are not repaired, and no run can start."
      - { eval_time: 24m, alertname: ParamserverInvalidDocument }
      - eval_time: 25m
        alertname: ParamserverInvalidDocument
        exp_alerts:
          - exp_labels: { job: lab, severity: warning }
            exp_annotations:
              summary: "The coordinator holds an invalid or outdated document."
              description: "The status page names it. No run can start if it is the cluster map."
      - { eval_time: 29m, alertname: ParamserverCheckpointFailed }
      - eval_time: 30m
        alertname: ParamserverCheckpointFailed
        exp_alerts:
          - exp_labels: { job: lab, severity: warning }
            exp_annotations:
              summary: "Checkpoints are failing."
              description: "`paramserver status` shows the error."

  - name: a peer loses its coordinator, and then stops; another kind of target is ignored
    interval: 1m
    input_series:
      - series: 'paramserver_coordinator_connected{job="lab", instance="a"}'
        values: 1 0 0 0 stale
      - series: 'paramserver_uptime_seconds{job="lab", instance="a"}'
        values: 0+60x3 stale
      - series: 'up{job="lab", instance="a"}'
        values: 1x3 0x20
      - series: 'up{job="database", instance="c"}'
        values: 0x24
    alert_rule_test:
      - { eval_time: 2m, alertname: ParamserverCoordinatorDisconnected }
      - eval_time: 3m
        alertname: ParamserverCoordinatorDisconnected
        exp_alerts:
          - exp_labels: { job: lab, instance: a, severity: critical }
            exp_annotations:
              summary: "a is disconnected from the coordinator."
              description: "It uses the last known cluster map. Check ZooKeeper, or the peer that hosts the coordinator."
      - { eval_time: 8m, alertname: ParamserverPeerDown }
      - eval_time: 20m
        alertname: ParamserverPeerDown
        exp_alerts:
          - exp_labels: { job: lab, instance: a, severity: warning }
            exp_annotations:
              summary: "a cannot be scraped."
              description: "The peer is down, or Prometheus has the wrong token."

  - name: only the run without checkpoints alerts
    interval: 1m
    input_series:
      - series: 'paramserver_run_checkpoint_age_seconds{job="lab", instance="a", run="old"}'
        values: 0+60x70
      - series: 'paramserver_run_checkpoint_age_seconds{job="lab", instance="a", run="fresh"}'
        values: 30x70
    alert_rule_test:
      - { eval_time: 60m, alertname: ParamserverRunCheckpointOld }
      - eval_time: 61m
        alertname: ParamserverRunCheckpointOld
        exp_alerts:
          - exp_labels: { job: lab, run: old, severity: warning }
            exp_annotations:
              summary: "Run old has written no checkpoint for 1h 1m 0s."
              description: "That much training is lost if all replicas of a slice fail."

  - name: only the table without checkpoints alerts
    interval: 1m
    input_series:
      - series: 'paramserver_checkpoint_age_seconds{job="lab", instance="a", table="old"}'
        values: 0+60x70
      - series: 'paramserver_checkpoint_age_seconds{job="lab", instance="a", table="fresh"}'
        values: 30x70
    alert_rule_test:
      - { eval_time: 60m, alertname: ParamserverTableCheckpointOld }
      - eval_time: 61m
        alertname: ParamserverTableCheckpointOld
        exp_alerts:
          - exp_labels: { job: lab, table: old, severity: warning }
            exp_annotations:
              summary: "Table old has had no checkpoint for 1h 1m 0s."
              description: "The pushes since then are lost if all replicas of a slice fail."

  - name: only the training run without steps is stalled
    interval: 1m
    input_series:
      - series: 'paramserver_run_phase{job="lab", instance="a", run="stuck", paramserver_run_phase="train"}'
        values: 1x30
      - series: 'paramserver_run_steps_total{job="lab", instance="a", run="stuck", attempt="1"}'
        values: 0+10x5 50x25
      - series: 'paramserver_run_phase{job="lab", instance="a", run="moving", paramserver_run_phase="train"}'
        values: 1x30
      - series: 'paramserver_run_steps_total{job="lab", instance="a", run="moving", attempt="1"}'
        values: 0+1x30
      - series: 'paramserver_run_phase{job="lab", instance="a", run="evaluating", paramserver_run_phase="train"}'
        values: 0x30
      - series: 'paramserver_run_steps_total{job="lab", instance="a", run="evaluating", attempt="1"}'
        values: 50x30
    alert_rule_test:
      - { eval_time: 15m, alertname: ParamserverRunStalled }
      - eval_time: 25m
        alertname: ParamserverRunStalled
        exp_alerts:
          - exp_labels: { job: lab, run: stuck, severity: warning }
            exp_annotations:
              summary: "Run stuck makes no progress."
              description: "`paramserver status` shows what it waits for."

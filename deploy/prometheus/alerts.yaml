# Prometheus alerting rules. Scrape /metrics of every peer, with one job per cluster.
# All peers report the same problems, so the rules aggregate over instances to alert once.
groups:
  - name: paramserver
    rules:
      - alert: ParamserverTableUnavailable
        expr: max by (job, peer) (paramserver_health_problems{kind="unavailable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Slices have no live replica, because {{ $labels.peer }} is gone or unreachable.
          description: Requests for them fail. `paramserver status` names the tables.

      - alert: ParamserverTableStopped
        expr: max by (job) (paramserver_health_problems{kind="table_stopped"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A table accepts no more updates.
          description: "`paramserver status` names the table and the reason."

      - alert: ParamserverPeerRefused
        expr: max by (job, peer) (paramserver_health_problems{kind="peer_refused"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Peer {{ $labels.peer }} has another cluster's data, or a diverged table.
          description: "Both sides keep their data. `paramserver status` says what to do."

      - alert: ParamserverRestoreFailed
        expr: max by (job) (paramserver_health_problems{kind="restore_failed"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A table cannot be restored from its checkpoint.
          description: "`paramserver status` shows the error."

      - alert: ParamserverStorageUnavailable
        expr: max by (job, peer) (paramserver_health_problems{kind="storage_unavailable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Shard {{ $labels.peer }} cannot use its storage.
          description: "It can neither write nor load checkpoints. `paramserver status` shows the error."

      - alert: ParamserverNoLeader
        expr: max by (job) (paramserver_health_problems{kind="no_leader"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster has no leader.
          description: Failures are not repaired, and no run can start.

      - alert: ParamserverCoordinatorDisconnected
        expr: paramserver_coordinator_connected == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is disconnected from the coordinator."
          description: It uses the last known cluster map. Check ZooKeeper, or the peer that hosts the coordinator.

      - alert: ParamserverShardFull
        expr: max by (job, peer) (paramserver_health_problems{kind="shard_full"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Shard {{ $labels.peer }} is over 90 % full.
          description: A full shard refuses new rows. Add a shard, or raise `cluster.shard_memory`.

      - alert: ParamserverUnderReplicated
        expr: max by (job, peer) (paramserver_health_problems{kind="under_replicated"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Slices have too few replicas{{ with $labels.peer }}, because of {{ . }}{{ end }}.
          description: Another failure may lose updates. `paramserver status` names the tables and the cause.

      - alert: ParamserverPeerUnreachable
        expr: max by (job, peer) (paramserver_health_problems{kind="peer_unreachable"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Other peers cannot reach {{ $labels.peer }}.
          description: Run `paramserver doctor --join` on its machine.

      - alert: ParamserverPeerDown
        # The second operand selects the targets that are peers, whatever the job is called.
        expr: up == 0 and on (job, instance) max_over_time(paramserver_uptime_seconds[1d])
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped."
          description: The peer is down, or Prometheus has the wrong token.

      - alert: ParamserverInvalidDocument
        expr: max by (job) (paramserver_health_problems{kind="invalid_document"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The coordinator holds an invalid or outdated document.
          description: The status page names it. No run can start if it is the cluster map.

      - alert: ParamserverCheckpointFailed
        expr: max by (job) (paramserver_health_problems{kind="checkpoint_failed"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Checkpoints are failing.
          description: "`paramserver status` shows the error."

      - alert: ParamserverDriverGone
        expr: max by (job) (paramserver_health_problems{kind="driver_gone"}) > 0
        # No delay: the problem ends with its run, after cluster.recovery_timeout.
        labels: { severity: warning }
        annotations:
          summary: A run has lost its driver.
          description: "`paramserver status` says whether the run ends or pauses."

      - alert: ParamserverNoWorkers
        expr: max by (job) (paramserver_health_problems{kind="no_workers"}) > 0
        # The problem ends with its run, after cluster.recovery_timeout.
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: A run has lost all its workers.
          description: "`paramserver status` says why they left."

      - alert: ParamserverReplicasDiffer
        expr: max by (job, peer) (paramserver_health_problems{kind="replicas_differ"}) > 0
        for: 10m
        labels: { severity: info }
        annotations:
          summary: Peer {{ $labels.peer }} has another cluster.replicas than the leader.
          description: New tables get the value of whichever peer leads.

      - alert: ParamserverNoProgress
        expr: max by (job) (paramserver_health_problems{kind="no_progress"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A run waits for a worker that makes no progress.
          description: "`paramserver status` says where it is."

      - alert: ParamserverLoneHost
        expr: max by (job) (paramserver_health_problems{kind="lone_host"}) > 0
        for: 10m
        labels: { severity: info }
        annotations:
          summary: A run trains on one host, whose crash would repeat steps.
          description: "`cluster.min_in_use = 2` keeps a second host in use."

      - alert: ParamserverSlowLink
        expr: max by (job, peer) (paramserver_health_problems{kind="slow_link"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The link of shard {{ $labels.peer }} holds training back.
          description: Restart it with a `cluster.placement_group` of its own.

      - alert: ParamserverIdleGpu
        expr: max by (job) (paramserver_health_problems{kind="idle_gpu"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A script's worker has a GPU, but computes on the CPU.
          description: "`paramserver status` says why."

      - alert: ParamserverReplayMismatch
        expr: max by (job, peer) (paramserver_health_problems{kind="replay_mismatch"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Shard {{ $labels.peer }} cannot reproduce the updates of its primaries.
          description: Replication to it falls back to the full state. Check its hardware and its versions.

      - alert: ParamserverRunCheckpointOld
        expr: max by (job, run) (paramserver_run_checkpoint_age_seconds) > 3600
        labels: { severity: warning }
        annotations:
          summary: Run {{ $labels.run }} has written no checkpoint for {{ $value | humanizeDuration }}.
          description: That much training is lost if all replicas of a slice fail.

      - alert: ParamserverTableCheckpointOld
        expr: max by (job, table) (paramserver_checkpoint_age_seconds) > 3600
        labels: { severity: warning }
        annotations:
          summary: Table {{ $labels.table }} has had no checkpoint for {{ $value | humanizeDuration }}.
          description: The pushes since then are lost if all replicas of a slice fail.

      - alert: ParamserverRunStalled
        expr: |
          max by (job, run) (paramserver_run_phase{paramserver_run_phase="train"}) == 1
          and max by (job, run) (changes(paramserver_run_steps_total[10m])) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Run {{ $labels.run }} makes no progress.
          description: "`paramserver status` shows what it waits for."

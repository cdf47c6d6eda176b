# Prometheus alert rules for repld. docs/operations/monitoring.md explains how to load them.
# They expect a scrape job named "repl". With several clusters, give each one's targets its own value
# of the label `cluster`. Any other label may differ between the nodes.
groups:
  - name: repl-service
    rules:
      - alert: ReplDaemonDown
        expr: up{job="repl"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "repld on {{ $labels.instance }} does not answer"
          next: "systemctl status repld"

      - alert: ReplSplitBrain
        expr: repl_peer_split_brain == 1
        labels: {severity: critical}
        annotations:
          summary: "The replicas of {{ $labels.volume }} have diverged"
          next: "replctl splitbrain show {{ $labels.volume }}"

      - alert: ReplVolumeCritical
        expr: repl_volume_health{level="critical"} == 1 unless ignoring (level, peer) repl_peer_split_brain == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.volume }} on {{ $labels.instance }} needs an operator now"
          next: "replctl status {{ $labels.volume }}"

      # These two fire for every finding that has no alert of its own.
      - alert: ReplVolumeDegraded
        expr: repl_volume_finding{level="degraded",cause!~"stopped|one-copy|two-of-three|peer-away|peer-behind|local-replica|services|no-failover|space-low|disk-corrupts|damaged|replicas-differ|checksum-mismatch|snapshots|backup"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} on {{ $labels.instance }} is degraded: {{ $labels.cause }}"
          next: "replctl status {{ $labels.volume }}"

      - alert: ReplNodeDegraded
        expr: repl_node_finding{level!="ok",code!~"(CERTIFICATE|CONFIG|WATCHDOG)_.*|DISK_FILLING|DISK_NEARLY_FULL"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "repld on {{ $labels.instance }} reports {{ $labels.code }}"
          next: "replctl status"

      - alert: ReplNoPrimary
        expr: max by (job, cluster, volume) (repl_volume_serving) == 0 unless on (job, cluster, volume) repl_standby_failed
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No node serves {{ $labels.volume }}"
          next: "replctl status {{ $labels.volume }}"

      - alert: ReplServicesBlocked
        expr: repl_services_blocked == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The services of {{ $labels.volume }} fail, or would fail after a switch"
          next: "replctl status {{ $labels.volume }}"

      # The latency on a secondary that forwards includes the wait for an I/O limit on the primary.
      - alert: ReplWritesSlow
        expr: histogram_quantile(0.99, rate(repl_volume_request_duration_seconds_bucket{op="write"}[5m])) > 1 unless ignoring (op) (repl_volume_serving == 0 and on (job, cluster, volume) rate(repl_volume_limit_wait_seconds_total[5m]) > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One write in a hundred to {{ $labels.volume }} takes over a second"
          next: "replctl status {{ $labels.volume }} --watch"

      - alert: ReplWorkerRestarting
        expr: increase(repl_worker_starts_total[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "The worker of {{ $labels.volume }} on {{ $labels.instance }} keeps restarting"
          next: "journalctl --unit repld"

  - name: repl-redundancy
    rules:
      # The third of three replicas can be out of sync while the other two keep the volume redundant.
      - alert: ReplRedundancyLost
        expr: repl_peer_in_sync == 0 unless repl_peer_split_brain == 1 unless on (job, cluster, volume) (repl_volume_replicas_in_sync >= 2 and repl_volume_replicas_wanted == 3)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} on {{ $labels.instance }} is not in sync with {{ $labels.peer }}"
          next: "replctl status {{ $labels.volume }}"

      # These two take the highest count, because a former primary that is cut off counts only itself.
      - alert: ReplReplicaMissing
        expr: max by (job, cluster, volume) (repl_volume_replicas_in_sync and repl_volume_replicas_wanted == 3) == 2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} has two of three replicas in sync, and is still redundant"
          next: "replctl list {{ $labels.volume }}"

      - alert: ReplOneCopyLeft
        expr: max by (job, cluster, volume) (repl_volume_replicas_in_sync and repl_volume_replicas_wanted == 3) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.volume }} has only one of three replicas in sync"
          next: "replctl list {{ $labels.volume }}"

      - alert: ReplResyncStalled
        expr: repl_peer_resync_stalled == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The resync of {{ $labels.volume }} with {{ $labels.peer }} makes no progress"
          next: "replctl status {{ $labels.volume }}"

      - alert: ReplLinkFlapping
        expr: changes(repl_peer_connection_state{connection_state="connected"}[15m]) >= 6
        labels: {severity: warning}
        annotations:
          summary: "The link of {{ $labels.volume }} to {{ $labels.peer }} keeps dropping"
          next: "replctl status {{ $labels.volume }}"

      # `repl_failover_armed` exists only with an engine. ReplRedundancyLost covers a lost peer.
      - alert: ReplFailoverBlocked
        expr: (repl_failover_ready == 0 and repl_failover_armed) and ignoring (peer) repl_peer_in_sync == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} is in sync, but would not fail over"
          next: "replctl failover status {{ $labels.volume }}"

      - alert: ReplVoterLost
        expr: repl_voter_usable == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the etcd voter {{ $labels.endpoint }}"
          next: "on the voter's machine: systemctl status repl-voter. If it is lost, on a node without a vote: replctl cluster vote --from MACHINE"

  - name: repl-upkeep
    rules:
      - alert: ReplDataLost
        expr: repl_verify_lost_bytes > 0
        labels: {severity: critical}
        annotations:
          summary: "Data of {{ $labels.volume }} is damaged on every replica"
          next: "replctl verify {{ $labels.volume }} --show"

      - alert: ReplReplicaDamaged
        expr: repl_damage_bytes > ignoring (replica) group_left repl_verify_lost_bytes
        labels: {severity: critical}
        annotations:
          summary: "The replica of {{ $labels.volume }} on {{ $labels.replica }} is damaged"
          next: "replctl verify {{ $labels.volume }} --heal"

      - alert: ReplReadsUnhealed
        expr: repl_read_check_unhealed_blocks > 0 and ignoring (role) repl_volume_role{role="primary"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Clients of {{ $labels.volume }} read damaged blocks that no peer could heal"
          next: "replctl status {{ $labels.volume }}"

      - alert: ReplChecksumMismatch
        expr: repl_read_check_agreed_blocks > 0 or (repl_read_check_unhealed_blocks > 0 unless ignoring (role) repl_volume_role{role="primary"} == 1)
        labels: {severity: warning}
        annotations:
          summary: "Blocks of {{ $labels.volume }} fail their checksums on {{ $labels.instance }}"
          next: "replctl verify {{ $labels.volume }} --heal"

      - alert: ReplDiskCorrupting
        expr: repl_volume_disk_corrupting == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.volume }} on {{ $labels.instance }} keeps corrupting data"
          next: "replctl status {{ $labels.volume }}"

      - alert: ReplDamageHealed
        expr: increase(repl_damage_healed_bytes_total[1d]) > 0 unless repl_damage_repeated == 1
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.volume }} on {{ $labels.replica }} had damaged data, which was healed"
          next: "check that disk, for example with smartctl"

      - alert: ReplDamageRepeated
        expr: repl_damage_repeated == 1
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.volume }} on {{ $labels.replica }} has damaged data again"
          next: "replace that disk"

      - alert: ReplDigestsNotStored
        expr: repl_digests_failing == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot store new digests of {{ $labels.volume }}"
          next: "free some space in state_dir, or check its disk"

      # Proven damage has the alerts above.
      - alert: ReplReplicasDiffer
        expr: repl_verify_differing_bytes > 0 unless ignoring (replica) repl_damage_bytes > 0
        labels: {severity: critical}
        annotations:
          summary: "A verify found that the replicas of {{ $labels.volume }} differ"
          next: "replctl verify {{ $labels.volume }} --show"

      # repl-verify.timer may leave 49 days: it skips a volume that was verified within 14, and runs
      # again after up to 35. A week is added for the verify itself.
      - alert: ReplVerifyOverdue
        expr: time() - repl_verify_completed_timestamp_seconds > 56 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} was last verified over 8 weeks ago"
          next: "replctl verify {{ $labels.volume }} --heal"

      - alert: ReplSectorsRepaired
        expr: increase(repl_volume_repaired_sectors_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.volume }} on {{ $labels.instance }} had unreadable sectors"
          next: "check that disk, for example with smartctl"

      - alert: ReplSpaceLow
        expr: repl_volume_space_low == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The backing of {{ $labels.volume }} on {{ $labels.instance }} may soon run out of space"
          next: "free some space in its filesystem"

      - alert: ReplDiskFilling
        expr: repl_node_finding{code="DISK_FILLING"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Less than a fifth of an over-committed disk is free on {{ $labels.instance }}"
          next: "replctl list"

      - alert: ReplDiskNearlyFull
        expr: repl_node_finding{code="DISK_NEARLY_FULL"}
        labels: {severity: critical}
        annotations:
          summary: "An over-committed disk on {{ $labels.instance }} is nearly full, and writes will wait"
          next: "replctl list"

      - alert: ReplSnapshotSpaceLow
        expr: repl_snapshots_space_low == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The snapshots of {{ $labels.volume }} on {{ $labels.instance }} are near the limit at which the oldest is deleted"
          next: "replctl snapshot list {{ $labels.volume }}"

      # The next snapshot or a copy from the peer can soon reset these two gauges, so both rules
      # look back for an hour.
      - alert: ReplSnapshotsLost
        expr: max_over_time(repl_snapshots_lost[1h]) == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had to delete snapshots of {{ $labels.volume }}"
          next: "replctl events {{ $labels.volume }}"

      - alert: ReplSnapshotDamaged
        expr: max_over_time(repl_snapshots_damaged[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A snapshot of {{ $labels.volume }} could not be read on {{ $labels.instance }}"
          next: "replctl events {{ $labels.volume }}"

      - alert: ReplBackupFailing
        expr: repl_backup_failed == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The scheduled backup of {{ $labels.volume }} keeps failing"
          next: "replctl status {{ $labels.volume }}"

      - alert: ReplBackupOverdue
        expr: repl_backup_overdue == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} has had no backup for two periods of its schedule"
          next: "replctl status {{ $labels.volume }}"

      - alert: ReplBackupDamaged
        expr: repl_backup_damaged == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A backup of {{ $labels.volume }} is damaged, and the schedule cannot heal it"
          next: "replctl status {{ $labels.volume }}"

      - alert: ReplStandbyOld
        expr: time() - max by (job, cluster, volume) (repl_standby_backup_timestamp_seconds) > 2 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The standby {{ $labels.volume }} holds a backup that is over two days old"
          next: "replctl status {{ $labels.volume }}"

      - alert: ReplCertificateExpiring
        expr: repl_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.use }} certificate {{ $labels.name }} has under 30 days left, or cannot be read"
          next: "replctl status"

      - alert: ReplReloadFailed
        expr: repl_config_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "repld on {{ $labels.instance }} refused its changed configuration, and may not start with it"
          next: "replctl config check"

      - alert: ReplHookFailing
        expr: sum without (outcome) (increase(repl_hook_runs_total{outcome!="succeeded"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The hook on {{ $labels.instance }} has failed, so events may have gone unreported"
          next: "replctl events"

      - alert: ReplWatchdogUnusable
        expr: repl_watchdog_problem == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "repld on {{ $labels.instance }} cannot use its hardware watchdog"
          next: "replctl status"

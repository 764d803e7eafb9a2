# Alerts for Stentor. docs/guides/runbook.md has an entry for each.
#
# They apply to the scrape jobs with "stentor" in their name. Each cluster needs a job of its own, or a namespace.
# critical: clients are affected, or data is at risk. warning: it can wait for working hours.
groups:
  - name: stentor-availability
    rules:
      - alert: StentorUnavailable
        expr: |
          count by (namespace, job) (up{job=~".*stentor.*"})
          unless on (namespace, job) etcd_server_has_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No member of {{ $labels.job }} is up and has a leader, so writes fail.

      - alert: StentorMemberDown
        expr: up{job=~".*stentor.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus can't scrape {{ $labels.instance }}.

      - alert: StentorMemberWithoutLeader
        expr: |
          etcd_server_has_leader{job=~".*stentor.*"} == 0
          and on (namespace, job) etcd_server_has_leader == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no leader, although other members have one."

      - alert: StentorPeerUnreachable
        expr: count by (namespace, job, Remote) (etcd_network_active_peers{job=~".*stentor.*"} == 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.Remote }} of {{ $labels.job }} can't be reached by {{ $value }} of the others.

      - alert: StentorPeerLinkOneWay
        # The label `link` matches each direction with the opposite one.
        expr: |
          label_join(etcd_network_active_peers{job=~".*stentor.*"} == 0, "link", "-", "Local", "Remote")
          and on (namespace, job, link) label_join(etcd_network_active_peers == 1, "link", "-", "Remote", "Local")
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't connect to member {{ $labels.Remote }}, although the opposite direction works."

      - alert: StentorMemberBehind
        expr: |
          stentor_follower_matched_index
          < ignoring (member) group_left min_over_time(etcd_server_proposals_committed_total{job=~".*stentor.*"}[1m])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.member }} of {{ $labels.job }} lacks writes that are more than a minute old.

      - alert: StentorMemberRestarting
        expr: changes(process_start_time_seconds{job=~".*stentor.*"}[30m]) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes."

      - alert: StentorLeaderUnstable
        # A rolling restart of five members causes up to five changes.
        expr: max by (namespace, job) (increase(etcd_server_leader_changes_seen_total{job=~".*stentor.*"}[15m])) > 6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader of {{ $labels.job }} has changed {{ $value | printf "%.0f" }} times in 15 minutes.

      - alert: StentorRelayBehind
        expr: stentor_relay_lag_seconds > 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The relay {{ $labels.instance }} is {{ $value | humanizeDuration }} behind its source.

      - alert: StentorJournalUnreachable
        expr: stentor_journal_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} can't use its database, so its writes fail."

      - alert: StentorFrozen
        # A move back to etcd takes minutes, and ends with stopping all members.
        expr: count by (namespace, job) (stentor_frozen == 1)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} is frozen for a move to etcd, so it refuses all changes, and no lease expires."

  - name: stentor-data
    rules:
      - alert: StentorDiskUnwritable
        expr: stentor_disk_unwritable == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} can't write to its disk."

      - alert: StentorQuotaNearlyFull
        expr: |
          max by (namespace, job) (
            etcd_mvcc_db_total_size_in_bytes{job=~".*stentor.*"} / (etcd_server_quota_backend_bytes > 0)
          ) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota."

      - alert: StentorQuotaExceeded
        expr: count by (namespace, job) (etcd_debugging_server_alarms{job=~".*stentor.*", alarm_type="NOSPACE"} > 0)
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has exceeded its quota, and refuses puts."

      - alert: StentorCorruptAlarm
        expr: count by (namespace, job) (etcd_debugging_server_alarms{job=~".*stentor.*", alarm_type="CORRUPT"} > 0)
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has a CORRUPT alarm, and refuses writes."

      - alert: StentorDataDisputed
        expr: stentor_data_disputed == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has different data than another member, and serves no keys."

      - alert: StentorWritesLost
        expr: stentor_lost_writes_folders > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a copy of writes that the cluster has lost."

      - alert: StentorMemberRepaired
        expr: time() - stentor_last_repair_timestamp_seconds < 4 * 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has replaced damaged or lost data with that of the other members."

      - alert: StentorSnapshotTooOld
        expr: time() - stentor_snapshot_last_success_timestamp_seconds > 1.5 * (stentor_snapshot_interval_seconds > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no recent scheduled snapshot."

      - alert: StentorSnapshotsFailing
        # Attempts are at most 15 minutes apart.
        expr: increase(stentor_snapshot_failures_total[20m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The scheduled snapshots of {{ $labels.instance }} keep failing.

      - alert: StentorCacheDisagrees
        expr: max by (namespace, job) (stentor_journal_disagreements) > 0
        labels: {severity: critical}
        annotations:
          summary: "A local store of {{ $labels.job }} has changes that its database lacks, so writes may be lost."

      - alert: StentorJournalGrowing
        expr: |
          sum by (namespace, job) (increase(stentor_journal_failed_snapshots_total[30m])) > 0
          unless sum by (namespace, job) (increase(stentor_journal_snapshots_total[30m])) > 0
        for: 45m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} can't write a snapshot to its database, so its journal isn't trimmed."

      - alert: StentorInvariantViolated
        expr: stentor_violated_invariants_total > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has detected a bug in Stentor, and may have refused a request or ended a stream."

  - name: stentor-clients
    rules:
      - alert: StentorRequestsFailing
        # Other codes are the client's fault. Streams end with an error at every restart.
        expr: |
          sum by (namespace, job, instance) (rate(grpc_server_handled_total{
            job=~".*stentor.*", grpc_type="unary",
            grpc_code=~"Unavailable|ResourceExhausted|DeadlineExceeded|Internal|DataLoss"
          }[5m]))
          / sum by (namespace, job, instance) (rate(grpc_server_handled_total{job=~".*stentor.*", grpc_type="unary"}[5m]))
          > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail."

      - alert: StentorRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, instance, le) (
            rate(grpc_server_handling_seconds_bucket{job=~".*stentor.*", grpc_service="etcdserverpb.KV", grpc_type="unary"}[5m])
          )) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The slowest 1% of the requests to {{ $labels.instance }} take over {{ $value | humanizeDuration }}.

      - alert: StentorDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*stentor.*"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The slowest 1% of the syncs on {{ $labels.instance }} take over {{ $value | humanizeDuration }}.

      - alert: StentorJournalSlow
        expr: histogram_quantile(0.99, rate(stentor_journal_append_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The slowest 1% of the appends of {{ $labels.instance }} take over {{ $value | humanizeDuration }}.

      - alert: StentorWatchersSlow
        expr: stentor_watch_slow_watchers > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Watchers of {{ $labels.instance }} stay behind: {{ $value }}."

      - alert: StentorConnectionsNearLimit
        expr: stentor_connections{from="clients"} / stentor_connection_limit > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of the connections that it can accept."

      - alert: StentorClientsDisconnected
        expr: increase(stentor_connections_closed_for_memory_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has closed connections, because its buffers were full."

  - name: stentor-environment
    rules:
      - alert: StentorCertificateExpiring
        expr: stentor_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires within 14 days, or has expired."

      - alert: StentorClockDrift
        expr: abs(stentor_clock_offset_seconds) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} differs from the cluster time by {{ $value | humanizeDuration }}.

      - alert: StentorAuditLogFailing
        expr: increase(stentor_audit_write_errors_total[10m]) > 0 or increase(stentor_audit_dropped_records_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't write its audit log."

      - alert: StentorPeerMessagesRejected
        expr: increase(stentor_peer_rejected_messages_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps rejecting messages on its peer port ({{ $labels.reason }})."

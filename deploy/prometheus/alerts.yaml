# Alert rules for Prometheus; docs/monitoring.md. They concern jobs that are named etcd or contain raftkv.
# Labels that all members of a cluster share, such as job, cluster or namespace, tell clusters apart.
groups:
  - name: raftkv
    rules:
      - alert: RaftkvNoLeader
        expr: |
          max without (instance, pod) (
            etcd_server_has_leader{job=~"etcd|.*raftkv.*"} or 0 * up{job=~"etcd|.*raftkv.*"}
          ) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader: no writes, and no linearizable reads"
          description: "Start the members that are down. `raftkv doctor` says why the running members cannot elect a leader."

      - alert: RaftkvClusterGone
        # Pods that do not run are no targets, so nothing else would fire. It resolves an hour after the last sample.
        expr: |
          count without (instance, pod) (up{job=~"etcd|.*raftkv.*"} offset 1h)
            unless count without (instance, pod) (up{job=~"etcd|.*raftkv.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no members any more, as far as Prometheus knows"
          description: "Find out why none of its pods or services runs. If the cluster was deleted, the alert ends by itself."

      - alert: RaftkvMemberDown
        expr: up{job=~"etcd|.*raftkv.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Start it again; if its disk is lost, run `raftkv member remove ID` with its id from `raftkv member list`, and start it with an empty data directory."

      - alert: RaftkvMemberNotScraped
        expr: |
          max without (instance, pod) (raftkv_voters + raftkv_learners)
            > count without (instance, pod) (up{job=~"etcd|.*raftkv.*"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} members, and Prometheus knows fewer"
          description: "Compare `raftkv member list` with the targets of Prometheus: start the missing member, or add it to the targets."

      - alert: RaftkvMemberBehind
        # What was committed a minute ago: the members are not scraped at the same moment.
        expr: |
          raftkv_applied_index < ignoring (instance, pod) group_left
            max without (instance, pod) (raftkv_commit_index offset 1m)
          or
          raftkv_ready == 0 and ignoring (instance, pod) max without (instance, pod) (raftkv_has_leader) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind, or not ready"
          description: "Ask the member for the reason with `curl http://MEMBER:2379/readyz?verbose`, then check its network and its disk."

      - alert: RaftkvManyElections
        expr: max without (instance, pod) (increase(raftkv_leader_changes_total[15m])) > 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} changed its leader {{ $value | printf \"%.0f\" }} times in 15 minutes"
          description: "Look for stalled disks, busy machines and a bad network with `raftkv doctor`; for distant members raise `election_timeout_ms`."

      - alert: RaftkvSlowFsync
        expr: histogram_quantile(0.99, rate(raftkv_wal_sync_seconds_bucket[5m])) > 0.1
        for: 10m  # longer than the range: one slow moment is no alert
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred fsyncs of {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          description: "Find what else uses the disk with `iotop`, or move the data directory to a faster one; if this member leads, run `raftkv move-leader`."

      - alert: RaftkvDiskStalled
        expr: raftkv_disk_stalled_seconds > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "An fsync of {{ $labels.instance }} has not returned for {{ $value | humanizeDuration }}"
          description: "Check the disk with `dmesg`; if it is failing, replace the member."

      - alert: RaftkvDiskNearlyFull
        # A snapshot or defragmentation copies the store, and the log grows meanwhile.
        expr: raftkv_disk_free_bytes < raftkv_db_size_in_use_bytes + 512 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left, too little for a copy of the store"
          description: "Free or add space; `du -sh DATA_DIR/*` shows what the member uses, and `raftkv defrag` returns free pages while there is room for a copy."

      - alert: RaftkvQuotaNearlyReached
        expr: raftkv_db_size_in_use_bytes / raftkv_quota_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The store of {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota"
          description: "`raftkv doctor --usage` shows what uses the space. Delete keys, or raise `quota_bytes` on all members."

      - alert: RaftkvLimitNearlyReached
        # All members count the same, so there is one alert for each limit.
        expr: max without (instance, pod) (raftkv_limit_used / raftkv_limit) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster uses {{ $value | humanizePercentage }} of its limit {{ $labels.name }}"
          description: "`raftkv doctor` names the limit and who uses it. Free what is not needed, or raise it with `raftkv limits set` or `raftkv role set-quota`."

      - alert: RaftkvWritesRefused
        # A leader with space commits nothing without a majority that has space, too.
        expr: |
          max without (instance, pod, code) (
            raftkv_problems{code="no_space"} and ignoring (code) raftkv_is_leader == 1
          )
          or
          count without (instance, pod, code) (raftkv_problems{code="no_space"})
            > max without (instance, pod) (raftkv_voters) / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses writes: its quota or its disks are full"
          description: "`raftkv doctor` says which: delete keys, raise `quota_bytes` on all members, or free disk space."

      - alert: RaftkvCertificateExpires
        expr: raftkv_certificate_not_after_seconds - time() < 7 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A certificate or CA of the {{ $labels.port }} port of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "`raftkv doctor` names the file. Replace that file with the new certificate by `mv`; the member reads it without a restart."

      - alert: RaftkvBackupOld
        # Any member can have the newest one. 0 means never: a new cluster gets two hours for its first hourly backup.
        expr: |
          time() - max without (instance, pod) (raftkv_last_backup_timestamp_seconds != 0) > 2 * 86400
          or
          max without (instance, pod) (raftkv_last_backup_timestamp_seconds) == 0
            and max without (instance, pod) (raftkv_last_backup_timestamp_seconds offset 2h)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ if $value }}The last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old{{ else }}No backup of {{ $labels.job }} has been saved{{ end }}"
          description: "Look at the output of the job that runs `raftkv snapshot save`."

      - alert: RaftkvClientsRefused
        expr: increase(raftkv_client_connections_refused_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses clients: too many are connected"
          description: "Find the clients with `ss -tn sport = :2379`; close idle ones, or raise `client_connections_max` and the limit of open files."

      - alert: RaftkvOverloaded
        expr: sum without (instance, pod) (increase(raftkv_writes_shed_total[5m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is overloaded, and has shed {{ $value | humanize }} writes in five minutes"
          description: "`raftkv doctor --usage` shows who writes. Let those clients send fewer writes at once, or give the members faster cores or disks."

      - alert: RaftkvMemberBusy
        expr: max_over_time(raftkv_loop_stall_seconds[5m]) > 0.5
        for: 10m  # longer than the range: one slow moment is no alert
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} stops for up to {{ $value | humanizeDuration }}: leases and elections are at risk"
          description: "Look with `top` for what takes its CPU or memory, and give the member a machine or cores of its own."

      - alert: RaftkvMemberSlow
        # Every member reports its peers, too, because a slow member may fail to answer a scrape.
        expr: max without (instance, pod) (raftkv_member_slow) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.resource }} of {{ $labels.member }} is much slower than that of the other members of {{ $labels.job }}"
          description: "Run `raftkv doctor` for the repair. Check that member's machine: `top` for the CPU, `iotop` for the disk, bandwidth and packet loss for the link."

      - alert: RaftkvUsersOff
        # A cluster that has lost all volumes starts empty, and only Prometheus knows that it had users.
        expr: |
          max without (instance, pod) (raftkv_auth_enabled) == 0
            and max without (instance, pod) (max_over_time(raftkv_auth_enabled[7d])) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} had users within the last week, and now asks no client for a login"
          description: "If the cluster has lost its volumes, mount them or restore a backup. Otherwise run `raftkv auth enable`, or silence this alert if users were turned off on purpose."

      - alert: RaftkvDamageFound
        expr: raftkv_damage_found > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damage in its data {{ $value }} times"
          description: "It repairs itself. Check the disk and the memory of its machine, then delete the folder `damaged` of its data directory."

      - alert: RaftkvProblem
        expr: raftkv_problems{code!~"no_leader|no_quorum|no_space|disk_stalled"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.code }}"
          description: "`raftkv doctor` explains it and names the repair."

# Prometheus alerts for a peer cluster. scrape.yml has the job that collects these metrics.
groups:
  - name: peer
    rules:
      - alert: PeerNoQuorum
        expr: min by (job) (peer_quorum) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: A node cannot reach a majority of the voters
          description: "Containers keep running, but changes are refused and only provisional replicas are scheduled. `peer status` lists the missing voters. If they are permanently lost, run `peer cluster recover`."
      - alert: PeerNoLeader
        expr: sum by (job) (peer_is_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The cluster has no leader
          description: "No new tasks are scheduled. Check the voters with `peer status`."
      - alert: PeerFrequentLeaderChanges
        expr: max by (job) (increase(peer_leader_changes_total[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: The leader changes too often
          description: "Voters are stalling or losing connectivity. Check `peer_local_health_multiplier`, the disks and the network between the voters."
      - alert: PeerCondition
        expr: max by (job, kind, subject_kind, subject) (peer_condition{severity="error"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject_kind }} {{ $labels.subject }}: {{ $labels.kind }}"
          description: "`peer status` on any node shows the cause and the next command."
      - alert: PeerNodeDown
        expr: max by (job) (peer_members{state="down"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A node is down
          description: "Its tasks are rescheduled to other nodes. If it is permanently lost, run `peer node rm NODE`."
      - alert: PeerLocalHealthDegraded
        expr: peer_local_health_multiplier > 2
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A node's failure detection probes are timing out
          description: "The node is short of CPU, or its network is losing packets."
      - alert: PeerFalseSuspicions
        expr: rate(peer_suspicions_refuted_total[10m]) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Healthy nodes are being suspected of failure
          description: "More than three suspicions per minute are refuted. Check for packet loss and stalled machines."
      - alert: PeerReplicationLag
        expr: max by (job, node) (peer_replication_lag_records) > 100
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} is far behind in replication"
      - alert: PeerDiskFailing
        expr: peer_disk_failing == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: A node cannot write to its disk
          description: "Its containers keep running, but it cannot vote or acknowledge writes. Free disk space; the node then recovers automatically."
      - alert: PeerDiskPressure
        expr: peer_disk_pressure == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A node is short of disk space
          description: "It keeps its tasks but gets no new ones. Run `docker system df` on it and free space; the node then recovers automatically."
      - alert: PeerChangesDiscarded
        expr: peer_log_discarded_changes > 0
        labels: { severity: warning }
        annotations:
          summary: A forced recovery discarded changes that a node had applied
          description: "Run `peer status` on that node, and repeat the changes that you still need."
      - alert: PeerReplicasMissing
        expr: max by (job, service) (peer_service_replicas_desired - peer_service_replicas_running) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }} is running fewer replicas than desired"
          description: "`peer service ps {{ $labels.service }}` shows the cause."
      - alert: PeerOutOfMemory
        expr: max by (job, subject) (peer_condition{kind="out-of-memory"}) == 1
        labels: { severity: warning }
        annotations:
          summary: "A task of {{ $labels.subject }} was killed for lack of memory"
          description: "`peer service crashes {{ $labels.subject }}` shows its last lines."
      - alert: PeerRolloutPaused
        expr: max by (job, service) (peer_service_rollout_paused) == 1
        labels: { severity: warning }
        annotations:
          summary: "The update of {{ $labels.service }} is paused"
          description: "`peer service ps {{ $labels.service }}` shows the cause. Then update again, or run `peer service rollback {{ $labels.service }}`."
      - alert: PeerCanaryRolledBack
        expr: max by (job, service, verdict) (peer_service_canary_info{state="rolled_back"}) == 1
        labels: { severity: warning }
        annotations:
          summary: "The canary release of {{ $labels.service }} was rolled back"
          description: "`peer service history {{ $labels.service }}` shows the reason. The alert ends with the service's next update."
      - alert: PeerJobFailed
        expr: max by (job, service, state) (peer_job_last_run_info{state!="succeeded"}) == 1
        labels: { severity: warning }
        annotations:
          summary: "The last run of {{ $labels.service }} did not succeed: {{ $labels.state }}"
          description: "`peer service runs {{ $labels.service }}` shows the cause. The alert ends when a run succeeds."
      - alert: PeerVolumeUnavailable
        expr: max by (job, volume, node) (peer_volume_unavailable) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} on {{ $labels.node }} is unavailable"
          description: "Its node is down or its data is missing, so its task is waiting. `peer doctor` names the ways to recover, such as `peer volume failover`."
      - alert: PeerStandbyNotCurrent
        expr: max by (job, volume) (peer_volume_standby_info{state=~"behind|full|missing"}) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The standby of volume {{ $labels.volume }} is behind, full or missing"
          description: "A failover would lose more than a few seconds of writes, or is impossible. `peer status` shows the cause."
      - alert: PeerStandbyPromoted
        expr: max by (job, subject) (peer_condition{kind=~"standby-promoted|standby-copy-kept"}) == 1
        labels: { severity: warning }
        annotations:
          summary: "An old copy of volume {{ $labels.subject }} may have writes that the current data lacks"
          description: "`peer status` shows where the copy is, and how to read or delete it."
      - alert: PeerBackupOverdue
        expr: max by (job, subject_kind, subject) (peer_condition{kind="backup-overdue"}) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The backup of {{ $labels.subject_kind }} {{ $labels.subject }} is overdue"
          description: "`peer status` shows the cause. The alert ends when a backup succeeds."
      - alert: PeerCertificateExpiring
        expr: max by (job, subject) (peer_condition{kind=~"certificate-expiring|certificate-expired"}) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The certificate {{ $labels.subject }} expires soon or has expired"
          description: "`peer tls ls` shows why it was not renewed. Renewals need a quorum. Replace an added certificate with `peer tls add`."
      - alert: PeerCertificateOrderFailing
        expr: max by (job, host) (peer_certificate_order_failing) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The cluster cannot get a certificate for {{ $labels.host }}"
          description: "`peer tls ls` shows the error and the next attempt. `peer doctor` checks the DNS records and the HTTP port."
      - alert: PeerEngineErrors
        expr: sum by (job, instance, call) (rate(peer_engine_call_errors_total[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Engine calls ({{ $labels.call }}) are failing on {{ $labels.instance }}"
      - alert: PeerEngineSlow
        expr: histogram_quantile(0.95, sum by (job, instance, le) (rate(peer_engine_call_seconds_bucket{call=~"create|start|remove|list"}[10m]))) > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p95 latency of engine calls on {{ $labels.instance }} is above 10 s"
      - alert: PeerNetworkUnreachable
        expr: peer_network_unreachable_nodes > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach other nodes on the cluster network"
          description: "`peer network check` shows what is blocked and which port to open."
      - alert: PeerNetworkRouterFailing
        expr: peer_network_router_failing == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot configure the cluster network"
          description: "`peer status` on that node and its log show the cause."
      - alert: PeerNetworkAlmostFull
        expr: max by (job, network) (peer_network_addresses_used / peer_network_addresses_capacity) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Network {{ $labels.network }} has few free addresses"
          description: "New tasks stay pending when it is full. Move services to a network with a larger subnet."

# Alerts for Prometheus. Load the file by `rule_files` in prometheus.yml. `severity: page` means that requests fail or will fail
# soon. Each alert has a paragraph in docs/operations.md, under the heading in its annotation `runbook`.
groups:
  - name: mandoline-assigners
    rules:
      - alert: MandolineAssignersAbsent
        expr: absent(mandoline_assigner_members)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Prometheus reaches no assigner
          runbook: docs/operations.md#assigners_absent
      - alert: MandolineNoLeader
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="no_leader"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The assigners have no leader, so changes wait
          runbook: docs/operations.md#no_leader
      - alert: MandolineMemberUnreachable
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="member_unreachable"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: An assigner does not answer
          runbook: docs/operations.md#member_unreachable
      - alert: MandolineVersionsDiffer
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="versions_differ"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: Assigners run different versions
          runbook: docs/operations.md#versions_differ
      - alert: MandolineOperatorTokensDiffer
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="operator_tokens_differ"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: An assigner lacks the operators' token
          runbook: docs/operations.md#operator_tokens_differ
      - alert: MandolineClocksDiffer
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="clocks_differ"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The clocks of two assigners differ
          runbook: docs/operations.md#clocks_differ
      - alert: MandolineCertificateExpires
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="certificate_expires"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: The certificate of an assigner expires soon
          runbook: docs/operations.md#certificate_expires
      - alert: MandolineDiskNearlyFull
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="disk_nearly_full"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The disk of an assigner is nearly full
          runbook: docs/operations.md#disk_nearly_full
      - alert: MandolineDiskSlow
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="disk_slow"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The disk of an assigner is slow
          runbook: docs/operations.md#disk_slow
      - alert: MandolineMemberBehind
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="member_behind"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: An assigner lacks entries of the log
          runbook: docs/operations.md#member_behind
      - alert: MandolineForeignCluster
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="foreign_cluster"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A node of another cluster calls an assigner
          runbook: docs/operations.md#foreign_cluster
      - alert: MandolineTasksRelayed
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="tasks_relayed"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Tasks reach the leader only through another node
          runbook: docs/operations.md#tasks_relayed
      - alert: MandolineCallersMisroute
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="callers_misroute"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Callers keep sending keys to the wrong task
          runbook: docs/operations.md#callers_misroute
      - alert: MandolineHomeWithoutTask
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="home_without_task"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A region with keys of its own has no task
          runbook: docs/operations.md#home_without_task
      - alert: MandolineDescriptorsNearlyUsed
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="descriptors_nearly_used"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: An assigner has nearly used up its file descriptors
          runbook: docs/operations.md#descriptors_nearly_used
      - alert: MandolineSlicesUnserved
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="slices_unserved"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Keys have no task, so requests for them fail
          runbook: docs/operations.md#slices_unserved
      - alert: MandolineTasksMissing
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="tasks_missing"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Many tasks are missing at once, so nothing is reassigned
          runbook: docs/operations.md#tasks_missing
      - alert: MandolineTasksFailing
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="tasks_failing"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Requests to a task fail, though it sends heartbeats
          runbook: docs/operations.md#tasks_failing
      - alert: MandolineTasksUnstable
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="tasks_unstable"}) > 0
        for: 0m
        labels: {severity: ticket}
        annotations:
          summary: A task crashes or loses its lease again and again
          runbook: docs/operations.md#tasks_unstable
      - alert: MandolineTasksUnhealthy
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="tasks_unhealthy"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Tasks fail their health checks, and no healthy task has taken their keys
          runbook: docs/operations.md#tasks_unhealthy
      - alert: MandolineKeysQuarantined
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="keys_quarantined"}) > 0
        for: 0m
        labels: {severity: ticket}
        annotations:
          summary: Keys crash tasks, and are quarantined
          runbook: docs/operations.md#keys_quarantined
      - alert: MandolineStateLostByDrain
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="state_lost_by_drain"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A drain would lose the state of tasks
          runbook: docs/operations.md#state_lost_by_drain
      - alert: MandolineWorkLost
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="work_lost"}) > 0
        labels: {severity: page}
        annotations:
          summary: A task has lost the state of keys or has aborted responses
          runbook: docs/operations.md#work_lost
      - alert: MandolineStoreFailing
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="store_failing"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Keys cannot move because their task cannot store them
          runbook: docs/operations.md#store_failing
      - alert: MandolineKeysNearLimit
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="keys_near_limit"}) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: A task has over 60 % of the keys that it may have
          runbook: docs/operations.md#keys_near_limit
      - alert: MandolineStateNearLimit
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="state_near_limit"}) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: The state of a key has half of the size that it may have
          runbook: docs/operations.md#state_near_limit
      - alert: MandolineKeyAlarmsLate
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="key_alarms_late"}) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: The alarms of keys fail or are overdue
          runbook: docs/operations.md#key_alarms_late
      - alert: MandolineSeveralWorkers
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="several_workers"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Several workers share a gate, so a key can be in two places
          runbook: docs/operations.md#several_workers
      - alert: MandolineServerExposed
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="server_exposed"}) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: Callers can reach a server around its gate
          runbook: docs/operations.md#server_exposed
      - alert: MandolineMoveStuck
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="move_stuck"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A slice has been on its way for long
          runbook: docs/operations.md#move_stuck
      - alert: MandolineCallersLag
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="callers_lag"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A caller does not read changes
          runbook: docs/operations.md#callers_lag
      - alert: MandolineTasksWithoutSecret
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="tasks_without_secret"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: Every caller can end the sessions of some tasks
          runbook: docs/operations.md#tasks_without_secret
      - alert: MandolineDocumentsRejected
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="documents_rejected"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Proxies cannot use the newest version of a document
          runbook: docs/operations.md#documents_rejected
      - alert: MandolineAccessFileInvalid
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="access_file_invalid"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: An access file cannot be used, so the callers from before stay in force
          runbook: docs/operations.md#access_file_invalid
      - alert: MandolineAccessFilesDiffer
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="access_files_differ"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Assigners have different access files
          runbook: docs/operations.md#access_files_differ
      - alert: MandolineTokenExpires
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="token_expires"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The token of a caller ends within two weeks or has ended
          runbook: docs/operations.md#token_expires
      - alert: MandolineSharedTokenUsed
        expr: max by (alarm) (mandoline_assigner_alarms{alarm="shared_token_used"}) > 0
        for: 1d
        labels: {severity: ticket}
        annotations:
          summary: Callers still show the token that all share
          runbook: docs/operations.md#shared_token_used
  - name: mandoline-proxies
    rules:
      - alert: MandolineRequestsFailing
        expr: sum(rate(mandoline_proxy_requests_failed_total[5m])) / sum(rate(mandoline_proxy_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: page}
        annotations:
          summary: More than 1 % of the requests through the proxies fail
          runbook: docs/operations.md#requests_failing
      - alert: MandolineConfigurationRejected
        expr: max by (instance) (mandoline_proxy_reload_last_refused) > 0 or max by (instance) (mandoline_proxy_documents_rejected) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has rejected its newest configuration, and uses an older one"
          runbook: docs/operations.md#configuration_rejected
      - alert: MandolineProxyCertificateExpires
        expr: min by (instance, file) (mandoline_proxy_certificate_valid_until_seconds) - time() < 14 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} expires within two weeks"
          runbook: docs/operations.md#proxy_certificate_expires

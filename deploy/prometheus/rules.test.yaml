# Run with `promtool test rules deploy/prometheus/rules.test.yaml`.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_members{instance="a"}', values: '3 stale'}
    alert_rule_test:
      - {eval_time: 0m, alertname: MandolineAssignersAbsent, exp_alerts: []}
      - eval_time: 4m
        alertname: MandolineAssignersAbsent
        exp_alerts:
          - exp_labels: {severity: "page"}
            exp_annotations: {summary: "Prometheus reaches no assigner", runbook: "docs/operations.md#assigners_absent"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="no_leader",instance="a"}', values: '0 0 1x6'}
      - {series: 'mandoline_assigner_alarms{alarm="no_leader",instance="b"}', values: '0x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineNoLeader, exp_alerts: []}
      - eval_time: 4m
        alertname: MandolineNoLeader
        exp_alerts:
          - exp_labels: {severity: "page", alarm: "no_leader"}
            exp_annotations: {summary: "The assigners have no leader, so changes wait", runbook: "docs/operations.md#no_leader"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="member_unreachable",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="member_unreachable",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineMemberUnreachable, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineMemberUnreachable
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "member_unreachable"}
            exp_annotations: {summary: "An assigner does not answer", runbook: "docs/operations.md#member_unreachable"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="versions_differ",instance="a"}', values: '0 0 1x65'}
      - {series: 'mandoline_assigner_alarms{alarm="versions_differ",instance="b"}', values: '0x68'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineVersionsDiffer, exp_alerts: []}
      - eval_time: 63m
        alertname: MandolineVersionsDiffer
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "versions_differ"}
            exp_annotations: {summary: "Assigners run different versions", runbook: "docs/operations.md#versions_differ"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="operator_tokens_differ",instance="a"}', values: '0 0 1x65'}
      - {series: 'mandoline_assigner_alarms{alarm="operator_tokens_differ",instance="b"}', values: '0x68'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineOperatorTokensDiffer, exp_alerts: []}
      - eval_time: 63m
        alertname: MandolineOperatorTokensDiffer
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "operator_tokens_differ"}
            exp_annotations: {summary: "An assigner lacks the operators' token", runbook: "docs/operations.md#operator_tokens_differ"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="clocks_differ",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="clocks_differ",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineClocksDiffer, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineClocksDiffer
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "clocks_differ"}
            exp_annotations: {summary: "The clocks of two assigners differ", runbook: "docs/operations.md#clocks_differ"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="certificate_expires",instance="a"}', values: '0 0 1x65'}
      - {series: 'mandoline_assigner_alarms{alarm="certificate_expires",instance="b"}', values: '0x68'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineCertificateExpires, exp_alerts: []}
      - eval_time: 63m
        alertname: MandolineCertificateExpires
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "certificate_expires"}
            exp_annotations: {summary: "The certificate of an assigner expires soon", runbook: "docs/operations.md#certificate_expires"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="disk_nearly_full",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="disk_nearly_full",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineDiskNearlyFull, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: "page", alarm: "disk_nearly_full"}
            exp_annotations: {summary: "The disk of an assigner is nearly full", runbook: "docs/operations.md#disk_nearly_full"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="disk_slow",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="disk_slow",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineDiskSlow, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineDiskSlow
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "disk_slow"}
            exp_annotations: {summary: "The disk of an assigner is slow", runbook: "docs/operations.md#disk_slow"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="member_behind",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="member_behind",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineMemberBehind, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineMemberBehind
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "member_behind"}
            exp_annotations: {summary: "An assigner lacks entries of the log", runbook: "docs/operations.md#member_behind"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="foreign_cluster",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="foreign_cluster",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineForeignCluster, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineForeignCluster
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "foreign_cluster"}
            exp_annotations: {summary: "A node of another cluster calls an assigner", runbook: "docs/operations.md#foreign_cluster"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="tasks_relayed",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="tasks_relayed",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineTasksRelayed, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineTasksRelayed
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "tasks_relayed"}
            exp_annotations: {summary: "Tasks reach the leader only through another node", runbook: "docs/operations.md#tasks_relayed"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="tasks_unstable",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="tasks_unstable",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineTasksUnstable, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineTasksUnstable
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "tasks_unstable"}
            exp_annotations: {summary: "A task crashes or loses its lease again and again", runbook: "docs/operations.md#tasks_unstable"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="callers_misroute",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="callers_misroute",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineCallersMisroute, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineCallersMisroute
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "callers_misroute"}
            exp_annotations: {summary: "Callers keep sending keys to the wrong task", runbook: "docs/operations.md#callers_misroute"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="home_without_task",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="home_without_task",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineHomeWithoutTask, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineHomeWithoutTask
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "home_without_task"}
            exp_annotations: {summary: "A region with keys of its own has no task", runbook: "docs/operations.md#home_without_task"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="descriptors_nearly_used",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="descriptors_nearly_used",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineDescriptorsNearlyUsed, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineDescriptorsNearlyUsed
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "descriptors_nearly_used"}
            exp_annotations: {summary: "An assigner has nearly used up its file descriptors", runbook: "docs/operations.md#descriptors_nearly_used"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="slices_unserved",instance="a"}', values: '0 0 1x6'}
      - {series: 'mandoline_assigner_alarms{alarm="slices_unserved",instance="b"}', values: '0x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineSlicesUnserved, exp_alerts: []}
      - eval_time: 4m
        alertname: MandolineSlicesUnserved
        exp_alerts:
          - exp_labels: {severity: "page", alarm: "slices_unserved"}
            exp_annotations: {summary: "Keys have no task, so requests for them fail", runbook: "docs/operations.md#slices_unserved"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="tasks_missing",instance="a"}', values: '0 0 1x6'}
      - {series: 'mandoline_assigner_alarms{alarm="tasks_missing",instance="b"}', values: '0x9'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineTasksMissing, exp_alerts: []}
      - eval_time: 4m
        alertname: MandolineTasksMissing
        exp_alerts:
          - exp_labels: {severity: "page", alarm: "tasks_missing"}
            exp_annotations: {summary: "Many tasks are missing at once, so nothing is reassigned", runbook: "docs/operations.md#tasks_missing"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="tasks_failing",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="tasks_failing",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineTasksFailing, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineTasksFailing
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "tasks_failing"}
            exp_annotations: {summary: "Requests to a task fail, though it sends heartbeats", runbook: "docs/operations.md#tasks_failing"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="tasks_unhealthy",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="tasks_unhealthy",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineTasksUnhealthy, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineTasksUnhealthy
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "tasks_unhealthy"}
            exp_annotations: {summary: "Tasks fail their health checks, and no healthy task has taken their keys", runbook: "docs/operations.md#tasks_unhealthy"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="keys_quarantined",instance="a"}', values: '0 0 1x5'}
      - {series: 'mandoline_assigner_alarms{alarm="keys_quarantined",instance="b"}', values: '0x8'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineKeysQuarantined, exp_alerts: []}
      - eval_time: 3m
        alertname: MandolineKeysQuarantined
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "keys_quarantined"}
            exp_annotations: {summary: "Keys crash tasks, and are quarantined", runbook: "docs/operations.md#keys_quarantined"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="state_lost_by_drain",instance="a"}', values: '0 0 1x65'}
      - {series: 'mandoline_assigner_alarms{alarm="state_lost_by_drain",instance="b"}', values: '0x68'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineStateLostByDrain, exp_alerts: []}
      - eval_time: 63m
        alertname: MandolineStateLostByDrain
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "state_lost_by_drain"}
            exp_annotations: {summary: "A drain would lose the state of tasks", runbook: "docs/operations.md#state_lost_by_drain"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="work_lost",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="work_lost",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineWorkLost, exp_alerts: []}
      - eval_time: 3m
        alertname: MandolineWorkLost
        exp_alerts:
          - exp_labels: {severity: "page", alarm: "work_lost"}
            exp_annotations: {summary: "A task has lost the state of keys or has aborted responses", runbook: "docs/operations.md#work_lost"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="store_failing",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="store_failing",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineStoreFailing, exp_alerts: []}
      - eval_time: 5m
        alertname: MandolineStoreFailing
        exp_alerts:
          - exp_labels: {severity: "page", alarm: "store_failing"}
            exp_annotations: {summary: "Keys cannot move because their task cannot store them", runbook: "docs/operations.md#store_failing"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="keys_near_limit",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="keys_near_limit",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineKeysNearLimit, exp_alerts: []}
      - eval_time: 5m
        alertname: MandolineKeysNearLimit
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "keys_near_limit"}
            exp_annotations: {summary: "A task has over 60 % of the keys that it may have", runbook: "docs/operations.md#keys_near_limit"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="state_near_limit",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="state_near_limit",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineStateNearLimit, exp_alerts: []}
      - eval_time: 5m
        alertname: MandolineStateNearLimit
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "state_near_limit"}
            exp_annotations: {summary: "The state of a key has half of the size that it may have", runbook: "docs/operations.md#state_near_limit"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="key_alarms_late",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="key_alarms_late",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineKeyAlarmsLate, exp_alerts: []}
      - eval_time: 5m
        alertname: MandolineKeyAlarmsLate
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "key_alarms_late"}
            exp_annotations: {summary: "The alarms of keys fail or are overdue", runbook: "docs/operations.md#key_alarms_late"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="several_workers",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="several_workers",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineSeveralWorkers, exp_alerts: []}
      - eval_time: 5m
        alertname: MandolineSeveralWorkers
        exp_alerts:
          - exp_labels: {severity: "page", alarm: "several_workers"}
            exp_annotations: {summary: "Several workers share a gate, so a key can be in two places", runbook: "docs/operations.md#several_workers"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="server_exposed",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="server_exposed",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineServerExposed, exp_alerts: []}
      - eval_time: 5m
        alertname: MandolineServerExposed
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "server_exposed"}
            exp_annotations: {summary: "Callers can reach a server around its gate", runbook: "docs/operations.md#server_exposed"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="move_stuck",instance="a"}', values: '0 0 1x15'}
      - {series: 'mandoline_assigner_alarms{alarm="move_stuck",instance="b"}', values: '0x18'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineMoveStuck, exp_alerts: []}
      - eval_time: 13m
        alertname: MandolineMoveStuck
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "move_stuck"}
            exp_annotations: {summary: "A slice has been on its way for long", runbook: "docs/operations.md#move_stuck"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="callers_lag",instance="a"}', values: '0 0 1x10'}
      - {series: 'mandoline_assigner_alarms{alarm="callers_lag",instance="b"}', values: '0x13'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineCallersLag, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineCallersLag
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "callers_lag"}
            exp_annotations: {summary: "A caller does not read changes", runbook: "docs/operations.md#callers_lag"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="tasks_without_secret",instance="a"}', values: '0 0 1x65'}
      - {series: 'mandoline_assigner_alarms{alarm="tasks_without_secret",instance="b"}', values: '0x68'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineTasksWithoutSecret, exp_alerts: []}
      - eval_time: 63m
        alertname: MandolineTasksWithoutSecret
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "tasks_without_secret"}
            exp_annotations: {summary: "Every caller can end the sessions of some tasks", runbook: "docs/operations.md#tasks_without_secret"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="documents_rejected",instance="a"}', values: '0 0 1x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineDocumentsRejected, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineDocumentsRejected
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "documents_rejected"}
            exp_annotations: {summary: "Proxies cannot use the newest version of a document", runbook: "docs/operations.md#documents_rejected"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="access_file_invalid",instance="a"}', values: '0 0 1x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineAccessFileInvalid, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineAccessFileInvalid
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "access_file_invalid"}
            exp_annotations: {summary: "An access file cannot be used, so the callers from before stay in force", runbook: "docs/operations.md#access_file_invalid"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="access_files_differ",instance="a"}', values: '0 0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineAccessFilesDiffer, exp_alerts: []}
      - eval_time: 13m
        alertname: MandolineAccessFilesDiffer
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "access_files_differ"}
            exp_annotations: {summary: "Assigners have different access files", runbook: "docs/operations.md#access_files_differ"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="token_expires",instance="a"}', values: '0 0 1x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineTokenExpires, exp_alerts: []}
      - eval_time: 8m
        alertname: MandolineTokenExpires
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "token_expires"}
            exp_annotations: {summary: "The token of a caller ends within two weeks or has ended", runbook: "docs/operations.md#token_expires"}
  - interval: 4m
    input_series:
      - {series: 'mandoline_assigner_alarms{alarm="shared_token_used",instance="a"}', values: '0 0 1x410'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineSharedTokenUsed, exp_alerts: []}
      - eval_time: 27h
        alertname: MandolineSharedTokenUsed
        exp_alerts:
          - exp_labels: {severity: "ticket", alarm: "shared_token_used"}
            exp_annotations: {summary: "Callers still show the token that all share", runbook: "docs/operations.md#shared_token_used"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_proxy_requests_failed_total{instance="a"}', values: '0+12x30'}
      - {series: 'mandoline_proxy_requests_total{instance="a"}', values: '0+600x30'}
    alert_rule_test:
      - {eval_time: 1m, alertname: MandolineRequestsFailing, exp_alerts: []}
      - eval_time: 20m
        alertname: MandolineRequestsFailing
        exp_alerts:
          - exp_labels: {severity: "page"}
            exp_annotations: {summary: "More than 1 % of the requests through the proxies fail", runbook: "docs/operations.md#requests_failing"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_proxy_reload_last_refused{instance="a"}', values: '0 1x20'}
      - {series: 'mandoline_proxy_documents_rejected{instance="a"}', values: '0x21'}
    alert_rule_test:
      - {eval_time: 0m, alertname: MandolineConfigurationRejected, exp_alerts: []}
      - eval_time: 10m
        alertname: MandolineConfigurationRejected
        exp_alerts:
          - exp_labels: {severity: "ticket", instance: "a"}
            exp_annotations: {summary: "a has rejected its newest configuration, and uses an older one", runbook: "docs/operations.md#configuration_rejected"}
  - interval: 1m
    input_series:
      - {series: 'mandoline_proxy_certificate_valid_until_seconds{instance="a",file="a.pem",listener="main"}', values: '864000x90'}
    alert_rule_test:
      - {eval_time: 0m, alertname: MandolineProxyCertificateExpires, exp_alerts: []}
      - eval_time: 70m
        alertname: MandolineProxyCertificateExpires
        exp_alerts:
          - exp_labels: {severity: "ticket", instance: "a", file: "a.pem"}
            exp_annotations: {summary: "The certificate a.pem of a expires within two weeks", runbook: "docs/operations.md#proxy_certificate_expires"}

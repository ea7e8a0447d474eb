# Run with: promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a stall alerts, and a long pause or a brief stall does not
    interval: 1m
    input_series:
      - {series: 'procguard_job_health{job_id="a", state="stalled"}', values: 0 1 0 0 1 1 0}
      - {series: 'procguard_job_health{job_id="b", state="paused"}', values: 1x6}
    alert_rule_test:
      - {alertname: ProcGuardJobStalled, eval_time: 1m}
      - alertname: ProcGuardJobStalled
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job_id: a, state: stalled}
            exp_annotations: {summary: Job a is not committing steps. Run procguard status for the reason.}
      - {alertname: ProcGuardJobStalled, eval_time: 6m}

  - name: lasting conditions alert after their delay
    interval: 1m
    input_series:
      - {series: 'procguard_job_health{job_id="a", state="starting"}', values: 1x31}
      - {series: 'procguard_job_health{job_id="b", state="degraded"}', values: 1x31}
      - {series: 'procguard_replica_straggler_cost_ratio{job_id="b", replica_id="2"}', values: 0.5+0x31}
      - {series: 'procguard_replica_straggler_cost_ratio{job_id="b", replica_id="3"}', values: 0.1+0x31}
    alert_rule_test:
      - {alertname: ProcGuardJobNotStarting, eval_time: 29m}
      - alertname: ProcGuardJobNotStarting
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job_id: a, state: starting}
            exp_annotations: {summary: Job a has not committed its first step.}
      - {alertname: ProcGuardJobDegraded, eval_time: 14m}
      - alertname: ProcGuardJobDegraded
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job_id: b, state: degraded}
            exp_annotations: {summary: "Job b is training with a missing, quarantined or slow replica."}
      - alertname: ProcGuardStraggler
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job_id: b, replica_id: "2"}
            exp_annotations: {summary: Job b waits for replica 2 for 50% of each step.}

  - name: repeated failures alert, and a single failed step does not
    interval: 1m
    input_series:
      - {series: 'procguard_job_failed_steps_total{job_id="a"}', values: 0+3x10}
      - {series: 'procguard_job_failed_steps_total{job_id="b"}', values: 0x4 1x5}
      - {series: 'procguard_replica_quarantined{job_id="a", replica_id="1"}', values: 0 1 0x8}
    alert_rule_test:
      - alertname: ProcGuardStepsFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job_id: a}
            exp_annotations: {summary: More than 10 steps of job a failed in 10 minutes.}
      - alertname: ProcGuardReplicaQuarantined
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job_id: a, replica_id: "1"}
            exp_annotations: {summary: Replica 1 of job a was quarantined.}
      - {alertname: ProcGuardReplicaQuarantined, eval_time: 8m}

  - name: a job that goes back alerts
    interval: 1m
    input_series:
      - {series: 'procguard_job_rolled_back_steps_total{job_id="a"}', values: 0 0 30 30}
    alert_rule_test:
      - {alertname: ProcGuardJobWentBack, eval_time: 1m}
      - alertname: ProcGuardJobWentBack
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job_id: a}
            exp_annotations: {summary: Job a lost committed steps. Run procguard status for the reason.}

  - name: an unreachable lighthouse and a guard that gave up alert
    interval: 1m
    input_series:
      - {series: 'procguard_lighthouse_up{instance="guard"}', values: 1 0 0}
      - {series: 'up{job="procguard", instance="standalone"}', values: 1 0 0}
      - {series: 'up{job="other", instance="other"}', values: 0x2}
      - {series: 'procguard_guard_state{instance="guard", state="gave_up"}', values: 0 0 1}
    alert_rule_test:
      - alertname: ProcGuardLighthouseDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, instance: guard}
            exp_annotations: {summary: The lighthouse behind guard is unreachable.}
          - exp_labels: {severity: critical, job: procguard, instance: standalone}
            exp_annotations: {summary: The lighthouse behind standalone is unreachable.}
      - {alertname: ProcGuardGuardGaveUp, eval_time: 1m}
      - alertname: ProcGuardGuardGaveUp
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, instance: guard, state: gave_up}
            exp_annotations: {summary: The guard at guard has stopped restarting workers.}

  - name: failing checkpoints alert
    interval: 1m
    input_series:
      - {series: 'procguard_job_checkpoint_failing{job_id="a"}', values: 0 1 1 1}
    alert_rule_test:
      - {alertname: ProcGuardCheckpointsFailing, eval_time: 2m}
      - alertname: ProcGuardCheckpointsFailing
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job_id: a}
            exp_annotations: {summary: Job a cannot write its checkpoints. The trainers' logs give the reason.}

  - name: three failures in an hour alert, and one does not
    interval: 10m
    input_series:
      - {series: 'procguard_job_failures_total{job_id="a"}', values: 0 0 1 1 2 3 3}
      - {series: 'procguard_job_failures_total{job_id="b"}', values: 0 0 1 1 1 1 1}
    alert_rule_test:
      - alertname: ProcGuardRepeatedFailures
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, job_id: a}
            exp_annotations: {summary: Job a keeps failing. Run procguard report for the causes and hosts.}

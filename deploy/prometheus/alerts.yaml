# Alerts for ProcGuard. Add this file to `rule_files` in prometheus.yml.
# After a change, run: promtool test rules alerts_test.yaml
groups:
  - name: procguard
    rules:
      # ProcGuard learns the stall threshold from step times and ignores declared pauses.
      - alert: ProcGuardJobStalled
        expr: procguard_job_health{state="stalled"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Job {{ $labels.job_id }} is not committing steps. Run procguard status for the reason."

      - alert: ProcGuardJobNotStarting
        expr: procguard_job_health{state="starting"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.job_id }} has not committed its first step."

      - alert: ProcGuardJobDegraded
        expr: procguard_job_health{state="degraded"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.job_id }} is training with a missing, quarantined or slow replica."

      - alert: ProcGuardStepsFailing
        expr: increase(procguard_job_failed_steps_total[10m]) > 10
        labels: {severity: warning}
        annotations:
          summary: "More than 10 steps of job {{ $labels.job_id }} failed in 10 minutes."

      - alert: ProcGuardRepeatedFailures
        expr: increase(procguard_job_failures_total[1h]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.job_id }} keeps failing. Run procguard report for the causes and hosts."

      - alert: ProcGuardJobWentBack
        expr: increase(procguard_job_rolled_back_steps_total[30m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.job_id }} lost committed steps. Run procguard status for the reason."

      # Covers the time between probes, so that a replica that is readmitted and fails again is one alert.
      - alert: ProcGuardReplicaQuarantined
        expr: max_over_time(procguard_replica_quarantined[5m]) == 1
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.replica_id }} of job {{ $labels.job_id }} was quarantined."

      - alert: ProcGuardCheckpointsFailing
        expr: procguard_job_checkpoint_failing == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.job_id }} cannot write its checkpoints. The trainers' logs give the reason."

      - alert: ProcGuardStraggler
        expr: procguard_replica_straggler_cost_ratio > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Job {{ $labels.job_id }} waits for replica {{ $labels.replica_id }} for
            {{ $value | humanizePercentage }} of each step.

      # A standalone lighthouse serves its own metrics, so its failure shows as a failed scrape.
      # The second clause assumes the scrape job name from the manual.
      - alert: ProcGuardLighthouseDown
        expr: procguard_lighthouse_up == 0 or up{job="procguard"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The lighthouse behind {{ $labels.instance }} is unreachable."

      - alert: ProcGuardGuardGaveUp
        expr: procguard_guard_state{state="gave_up"} == 1
        labels: {severity: critical}
        annotations:
          summary: "The guard at {{ $labels.instance }} has stopped restarting workers."

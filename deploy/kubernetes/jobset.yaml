# Replicas that need several pods each, for models that one machine does not hold: three groups of two pods.
# Needs the JobSet controller, https://jobset.sigs.k8s.io
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: digits-groups
spec:
  successPolicy: # with Any, the first group to exit would end the one that saves the model
    operator: All
    targetReplicatedJobs: [replica]
  replicatedJobs:
    - name: replica
      replicas: 3
      template:
        spec:
          completionMode: Indexed
          completions: 2
          parallelism: 2
          # One failed Job fails or restarts the whole JobSet, so a group must never reach this limit. Its pods
          # are retried with exponential backoff. Exit with 93 to fail the JobSet, or set activeDeadlineSeconds.
          backoffLimit: 2147483647
          podReplacementPolicy: Failed
          podFailurePolicy: # as in job.yaml, but a group cannot fail without the others
            rules:
              - action: Ignore
                onPodConditions:
                  - type: DisruptionTarget
                    status: "True"
              - action: Ignore
                onExitCodes:
                  operator: In
                  values: [143]
              - action: FailJob # and with it the JobSet
                onExitCodes:
                  operator: In
                  values: [2, 93]
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120
              automountServiceAccountToken: false
              securityContext:
                runAsNonRoot: true
                runAsUser: 10001
                runAsGroup: 10001
                fsGroup: 10001
                seccompProfile:
                  type: RuntimeDefault
              containers:
                - name: trainer
                  image: procguard-digits:latest
                  imagePullPolicy: IfNotPresent
                  command:
                    - procguard-run
                    - --nnodes=2
                    - --rdzv-endpoint=procguard-lighthouse:29510 # the pods of a group find each other there
                    - --rdzv-id=$(PROCGUARD_JOB_ID)-$(REPLICA_GROUP_ID)
                    - --max-restarts=10 # of the whole group
                    - --shutdown-timeout=110
                    - --module
                    - procguard.demo.train_digits # your own: /app/train.py, without --module
                    - --steps=20000
                  env:
                    - name: PROCGUARD_LIGHTHOUSE
                      value: procguard-lighthouse:29510
                    - name: PROCGUARD_KEYS
                      value: /keys/trainers.key
                    - name: PROCGUARD_JOB_ID
                      valueFrom:
                        fieldRef:
                          fieldPath: metadata.labels['jobset.sigs.k8s.io/jobset-name']
                    - name: PROCGUARD_LAUNCH_ID # the JobSet's UID, because each group's Job has its own
                      valueFrom:
                        fieldRef:
                          fieldPath: metadata.labels['jobset.sigs.k8s.io/jobset-uid']
                    - name: REPLICA_GROUP_ID
                      valueFrom:
                        fieldRef:
                          fieldPath: metadata.labels['jobset.sigs.k8s.io/job-index']
                  terminationMessagePolicy: FallbackToLogsOnError
                  resources:
                    requests:
                      cpu: 250m
                      memory: 512Mi
                  securityContext:
                    allowPrivilegeEscalation: false
                    capabilities:
                      drop: [ALL]
                  volumeMounts:
                    - name: keys
                      mountPath: /keys
                      readOnly: true
                    - name: logs
                      mountPath: /tmp
                    - name: shared-memory
                      mountPath: /dev/shm
              volumes:
                - name: keys
                  secret:
                    secretName: procguard-trainers
                    defaultMode: 0400
                - name: logs
                  emptyDir: {}
                - name: shared-memory
                  emptyDir:
                    medium: Memory
                    sizeLimit: 1Gi

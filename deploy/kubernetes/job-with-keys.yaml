# Like job.yaml, but with the authenticated lighthouse of lighthouse.yaml. It needs no shared volume.
apiVersion: v1
kind: Service
metadata:
  name: digits-keys # gives pods names such as digits-keys-0.digits-keys; ProcGuard itself goes by their addresses
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    job-name: digits-keys
---
apiVersion: batch/v1
kind: Job
metadata:
  name: digits-keys
spec:
  completionMode: Indexed # a pod's index is its replica's name, also after a restart
  completions: 3 # all must succeed: with a successPolicy, the first to exit would end the one that saves the model
  parallelism: 3
  backoffLimitPerIndex: 5
  podReplacementPolicy: Failed # never two pods of one replica
  podFailurePolicy: # the first rule that fits counts; any other failure is one of the five
    rules:
      - action: Ignore # evicted, preempted, or its node was lost
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      - action: Ignore # told to end
        onExitCodes:
          operator: In
          values: [143]
      - action: FailJob # a mistake in a setting
        onExitCodes:
          operator: In
          values: [2]
      - action: FailIndex # it would fail again, or it came back after the end; another pod may still be saving
        onExitCodes:
          operator: In
          values: [93]
  template:
    spec:
      subdomain: digits-keys
      restartPolicy: Never # the rules above need it
      terminationGracePeriodSeconds: 120 # for the last step and a checkpoint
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
            - procguard-run # as process 1 it outlives a trainer, and so the others know at once who died
            - --max-restarts=3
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
                  fieldPath: metadata.labels['job-name']
            - name: PROCGUARD_LAUNCH_ID # a late replacement does not train again, but a recreated Job does
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
            - name: REPLICA_GROUP_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
          terminationMessagePolicy: FallbackToLogsOnError # `kubectl describe pod` shows who failed, and why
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
        - name: logs # procguard-run keeps each worker's last words here
          emptyDir: {}
        - name: shared-memory # data loaders pass batches through it; without this it has 64 MiB
          emptyDir:
            medium: Memory
            sizeLimit: 1Gi

# Runs your script as one torch.distributed world on two pods, with a third pod as a spare. All pods run the same
# command and find each other through the shared volume. After a failure, the workers resume from their last snapshot.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: train
spec:
  accessModes: [ReadWriteMany] # add the storageClassName of a shared file system, such as NFS or CephFS
  resources:
    requests:
      storage: 100Gi # for three checkpoints, and four milestones per day
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: train # Gloo and NCCL authenticate nothing, so only the job's own pods may connect
spec:
  podSelector:
    matchLabels:
      job-name: train
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              job-name: train
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed # required by backoffLimitPerIndex
  completions: 3
  parallelism: 3 # the pods beyond --nnodes wait as spares
  # A pod exits with 0 only once the workers of all pods have. The Job must not wait for a spare that is still
  # pending then, because that pod would find no other nodes.
  successPolicy:
    rules:
      - succeededCount: 2 # --nnodes
  backoffLimitPerIndex: 5
  podReplacementPolicy: Failed # required by podFailurePolicy
  podFailurePolicy: # the first rule that fits counts; any other failure is one of the five
    rules:
      - action: Ignore # evicted, preempted, or its node was lost
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      - action: Ignore # stopped by SIGTERM
        onExitCodes:
          operator: In
          values: [143]
      - action: FailJob # an invalid setting
        onExitCodes:
          operator: In
          values: [2]
      - action: FailIndex # it would fail again, or the final save was interrupted; another pod may still be saving
        onExitCodes:
          operator: In
          values: [93]
  template:
    spec:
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
          image: my-training:latest
          imagePullPolicy: IfNotPresent
          command:
            - procguard-run # as process 1, it outlives the workers and holds their snapshots
            - --nnodes=2
            - --nproc-per-node=gpu
            - --checkpoint-dir=/checkpoints/train
            - --keep-every=6h # milestones for `procguard checkpoints rewind`
            - --shutdown-timeout=110
            - --auto-prepare # remove this if the script has a Checkpointer
            - /app/train.py
          env:
            - name: PROCGUARD_LAUNCH_ID # keeps the pods of a recreated Job apart from this Job's
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
          terminationMessagePolicy: FallbackToLogsOnError # `kubectl describe pod` shows which rank failed, and why
          resources:
            requests:
              cpu: "4"
              memory: 16Gi # includes the snapshots
            limits:
              nvidia.com/gpu: "1"
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: checkpoints
              mountPath: /checkpoints
            - name: logs
              mountPath: /tmp
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        - name: checkpoints
          persistentVolumeClaim:
            claimName: train
        - name: logs # procguard-run keeps each worker's last output here
          emptyDir: {}
        - name: shared-memory # data loaders pass batches through it; without this it has 64 MiB
          emptyDir:
            medium: Memory
            sizeLimit: 1Gi

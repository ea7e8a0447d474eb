# A training job of three replicas, one pod each. All pods run the same command and find each other through the
# shared volume. One of them hosts the lighthouse, and another takes over if it is lost.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: digits
spec:
  accessModes: [ReadWriteMany] # add the storageClassName of a shared file system, such as NFS or CephFS
  resources:
    requests:
      storage: 1Gi
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: digits # Gloo and NCCL authenticate nothing, so only the job's own pods may connect
spec:
  podSelector:
    matchLabels:
      job-name: digits
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              job-name: digits
---
apiVersion: batch/v1
kind: Job
metadata:
  name: digits
spec:
  completionMode: Indexed # required by backoffLimitPerIndex
  completions: 3 # all must succeed: with a successPolicy, the first to exit would end the one that saves the model
  parallelism: 3 # raise both above --nnodes to add spares
  backoffLimitPerIndex: 5
  podReplacementPolicy: Failed # required by podFailurePolicy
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
          image: procguard-digits:latest
          imagePullPolicy: IfNotPresent
          command:
            - procguard-run # as process 1 it outlives a trainer, and so the others know at once who died
            - --replicas=3
            - --nnodes=3 # a multiple of --replicas; add --nproc-per-node=gpu for pods with several GPUs
            - --checkpoint-dir=/checkpoints/digits
            - --keep-every=6h # milestones for `procguard checkpoints rewind`, if ProcGuard writes the checkpoints
            - --shutdown-timeout=110
            - --module
            - procguard.demo.train_digits # your own: /app/train.py, without --module
            - --steps=20000
          env:
            - name: PROCGUARD_LAUNCH_ID # a late replacement does not train again, but a recreated Job does
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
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
            - name: checkpoints
              mountPath: /checkpoints
            - name: logs
              mountPath: /tmp
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        - name: checkpoints
          persistentVolumeClaim:
            claimName: digits
        - name: logs # procguard-run keeps each worker's last words here
          emptyDir: {}
        - name: shared-memory # data loaders pass batches through it; without this it has 64 MiB
          emptyDir:
            medium: Memory
            sizeLimit: 1Gi

# One lighthouse for all jobs of a namespace. It needs the two Secrets that docs/deployment/kubernetes.md makes.
apiVersion: v1
kind: Service
metadata:
  name: procguard-lighthouse
spec:
  selector:
    app.kubernetes.io/name: procguard-lighthouse
  ports:
    - name: members
      port: 29510
      targetPort: members
    - name: notices # trainers expect it one above
      port: 29511
      targetPort: notices
    - name: http
      port: 8080
      targetPort: http
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: procguard-lighthouse
spec:
  replicas: 1 # trainers go on without it for a while; two would each know half of them
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: procguard-lighthouse
  template:
    metadata:
      labels:
        app.kubernetes.io/name: procguard-lighthouse
    spec:
      hostname: procguard-lighthouse # as the Service, for the address that its log tells trainers
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001 # lets this user read the keys
        seccompProfile:
          type: RuntimeDefault
      tolerations: # when its node is lost, start elsewhere after 5 seconds, not after 5 minutes
        - key: node.kubernetes.io/unreachable
          operator: Exists
          effect: NoExecute
          tolerationSeconds: 5
        - key: node.kubernetes.io/not-ready
          operator: Exists
          effect: NoExecute
          tolerationSeconds: 5
      containers:
        - name: lighthouse
          image: procguard:latest
          imagePullPolicy: IfNotPresent
          command:
            - procguard-lighthouse
            - --bind=0.0.0.0
            - --port=29510
            - --keys=/keys
            - --state-dir=/state
            - --standing-lease-ms=90000 # Kubernetes takes a minute to replace the one of a lost node
            - --http-host=0.0.0.0
            - --http-port=8080
            - --log-format=json
          env:
            - name: PROCGUARD_KEYS # with which the page asks the lighthouse
              value: /keys/page.key
            - name: PROCGUARD_TOKEN # which visitors of the page and Prometheus need
              valueFrom:
                secretKeyRef:
                  name: procguard-lighthouse
                  key: token
          ports:
            - name: members
              containerPort: 29510
            - name: notices
              containerPort: 29511
            - name: http
              containerPort: 8080
          readinessProbe: # it listens
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 2
          livenessProbe: # it answers; thousands of ranks that come back at once may keep it from that
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 12
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: keys
              mountPath: /keys
              readOnly: true
            - name: state
              mountPath: /state
      volumes:
        - name: keys
          secret:
            secretName: procguard-lighthouse
            defaultMode: 0400
        - name: state # survives the container, not the pod; docs/deployment/kubernetes.md says what a lasting one changes
          emptyDir:
            sizeLimit: 10Mi

# The example, examples/github_ledger, on Kubernetes: migrations, workers, beat, metrics and the console. PostgreSQL and
# the broker run elsewhere. The secret `ledger` has HARNESS_DATABASE_URL and CELERY_BROKER_URL, and for alerts ALERT_URL
# and HEARTBEAT_URL. Beat and the console read it too, because they send the alerts while no worker is running.
# A finished Job does not run again, and its image cannot be changed, so delete it on every deploy:
#   kubectl delete job ledger-migrate --ignore-not-found
#   kubectl apply -f deploy/kubernetes/
# The resource requests are starting points: measure your own app.
apiVersion: batch/v1
kind: Job
metadata:
  name: ledger-migrate
spec:
  backoffLimit: 5
  template:
    spec:
      restartPolicy: OnFailure
      # Creates the application's tables and initial accounts. It runs first, because new workers wait only for the
      # harness's tables.
      initContainers:
        - name: ledger
          image: github-ledger:0.14.0
          command: [python, -m, examples.github_ledger.open, octocat/hello-world]
          envFrom: [{secretRef: {name: ledger}}]
          resources: {requests: {cpu: 100m, memory: 256Mi}}
      containers:
        - name: migrate
          image: github-ledger:0.14.0
          args: [harness, migrate]
          envFrom: [{secretRef: {name: ledger}}]
          resources: {requests: {cpu: 100m, memory: 256Mi}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ledger-worker
spec:
  replicas: 2
  selector: {matchLabels: {app: ledger-worker}}
  template:
    metadata:
      labels: {app: ledger-worker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9809"}
    spec:
      # Longer than task_time_limit (300 s), so that running jobs can finish before SIGKILL.
      terminationGracePeriodSeconds: 330
      containers:
        - name: worker
          image: github-ledger:0.14.0
          args: [worker, --loglevel=INFO, --concurrency=2]
          envFrom: [{secretRef: {name: ledger}}]
          # Any worker may be elected, and then runs the relay and the watch beside its two pool processes.
          resources: {requests: {cpu: "1", memory: 768Mi}}
          # The harness reads these itself, unless the app sets harness_metrics_port.
          env:
            - {name: HARNESS_METRICS_PORT, value: "9809"}
            # The probes come from outside of the pod.
            - {name: HARNESS_METRICS_HOST, value: 0.0.0.0}
          ports: [{name: metrics, containerPort: 9809}]
          # Allow up to 2 minutes for the port to open before the other probes start.
          startupProbe:
            httpGet: {path: /live, port: metrics}
            periodSeconds: 5
            failureThreshold: 24
          # Use /live, not /ready: restarting workers does not help during a PostgreSQL or broker outage.
          livenessProbe:
            httpGet: {path: /live, port: metrics}
            periodSeconds: 20
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 10
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ledger-beat
spec:
  # Optional: beat is needed only for the app's own schedule. Workers run the maintenance tasks without it.
  replicas: 1
  # A rolling update would run two beats at once, and each would send the plain periodic tasks.
  strategy: {type: Recreate}
  selector: {matchLabels: {app: ledger-beat}}
  template:
    metadata:
      labels: {app: ledger-beat}
    spec:
      # The image's group, so that beat can write to the volume.
      securityContext: {fsGroup: 10001}
      volumes: [{name: schedule, persistentVolumeClaim: {claimName: ledger-beat}}]
      containers:
        - name: beat
          image: github-ledger:0.14.0
          args: [beat, --loglevel=INFO, --schedule=/var/lib/beat/schedule]
          envFrom: [{secretRef: {name: ledger}}]
          resources: {requests: {cpu: 50m, memory: 256Mi}}
          volumeMounts: [{name: schedule, mountPath: /var/lib/beat}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ledger-console
spec:
  # It listens inside its pod only: kubectl port-forward deployment/ledger-console 8100. Its log has a sign-in link.
  replicas: 1
  selector: {matchLabels: {app: ledger-console}}
  template:
    metadata:
      labels: {app: ledger-console}
    spec:
      containers:
        - name: console
          image: github-ledger:0.14.0
          args: [harness, console]
          envFrom: [{secretRef: {name: ledger}}]
          resources: {requests: {cpu: 100m, memory: 256Mi}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ledger-metrics
spec:
  # The target to scrape for deploy/prometheus/rules.yml. The workers' own metrics do not feed those rules.
  replicas: 1
  selector: {matchLabels: {app: ledger-metrics}}
  template:
    metadata:
      labels: {app: ledger-metrics}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9808"}
    spec:
      containers:
        - name: metrics
          image: github-ledger:0.14.0
          args: [harness, metrics, --host=0.0.0.0, --port=9808]
          envFrom: [{secretRef: {name: ledger}}]
          resources: {requests: {cpu: 50m, memory: 256Mi}}
          ports: [{name: metrics, containerPort: 9808}]

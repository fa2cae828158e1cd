apiVersion: v1
kind: Service
metadata:
  name: borough
  namespace: borough
spec:
  selector: {app: borough-router}
  ports:
    - {name: http, port: 8080}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: borough-router
  namespace: borough
spec:
  # `replicas` is left to the autoscaler below. Setting it here would reset it on every apply.
  selector:
    matchLabels: {app: borough-router}
  template:
    metadata:
      labels: {app: borough-router}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8080"
    spec:
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: borough-router}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: borough-router}
      containers:
        - name: router
          image: borough:latest
          imagePullPolicy: IfNotPresent
          args:
            - router
            - --listen=0.0.0.0:8080
            - --nodes=borough-node-0.borough-node.borough.svc:7070,borough-node-1.borough-node.borough.svc:7070,borough-node-2.borough-node.borough.svc:7070
            - --log-format=json
            # Keep serving until proxies have removed the pod. With drain-timeout (20 s), this fits in the grace period.
            - --set=drain-delay=15s
          env:
            # No TLS or tokens. overlays/tls has both, and removes this.
            - {name: BOROUGH_INSECURE, value: "true"}
            # The names of the Service, which a router without tokens would refuse.
            - {name: BOROUGH_ALLOWED_HOSTS, value: "borough.borough,borough.borough.svc,borough.borough.svc.cluster.local"}
            - name: BOROUGH_THREADS
              valueFrom:
                resourceFieldRef: {resource: requests.cpu}
          ports:
            - {name: http, containerPort: 8080}
          # Generous, so that a router that is short of CPU is not restarted.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 128Mi}
            # Covers 128 MiB of request bodies, 128 MiB of responses, and working copies of both.
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: borough-router
  namespace: borough
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: borough-router}
---
# Routers are stateless and scale with load. Add nodes manually, because that moves data.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: borough-router
  namespace: borough
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: borough-router}
  minReplicas: 2
  maxReplicas: 10
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 70}

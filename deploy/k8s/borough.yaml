# Borough on Kubernetes: kubectl apply -f deploy/k8s/borough.yaml
#
# Three nodes as a StatefulSet, two routers as a Deployment, and a Job that creates the cluster once.
# Build deploy/docker/Dockerfile, push the image to your registry, and set `image` accordingly.
#
# This is base/ in one file. It has no TLS and no tokens; for production, use overlays/tls.

apiVersion: v1
kind: Namespace
metadata:
  name: borough
---
# DNS names of the nodes. Published before a node is ready, because nodes must reach each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: borough-node
  namespace: borough
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: borough-node}
  ports:
    - {name: grpc, port: 7070}
    - {name: admin, port: 7071}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: borough-node
  namespace: borough
spec:
  serviceName: borough-node
  # Scale by changing this number in your overlay. The next apply would undo `kubectl scale` and stop the added nodes.
  # Before lowering it, run `borough cluster remove`; see docs/operate/installation.md.
  replicas: 3
  # Start all pods together: after a full stop, a single node has no quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: borough-node}
  template:
    metadata:
      labels: {app: borough-node}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7071"
    spec:
      enableServiceLinks: false
      # Transferring leadership and flushing to disk take up to 20 s.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: borough-node}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: borough-node}
      containers:
        - name: node
          image: borough:latest
          imagePullPolicy: IfNotPresent
          args:
            - node
            - --data-dir=/var/lib/borough/node
            - --listen=0.0.0.0:7070
            - --admin-listen=0.0.0.0:7071
            - --advertise=$(POD_NAME).borough-node.borough.svc:7070
            # A new node joins through one of these, or waits for the Job borough-init to create the cluster.
            - --join=borough-node-0.borough-node.borough.svc:7070,borough-node-1.borough-node.borough.svc:7070,borough-node-2.borough-node.borough.svc:7070
            - --log-format=json
          env:
            # No TLS or tokens. overlays/tls has both, and removes this.
            - {name: BOROUGH_INSECURE, value: "true"}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # Kubernetes 1.35 and later copy this label from the machine. Without it, the node has no zone.
            - name: BOROUGH_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            # One thread per requested CPU, rounded up. The default is one per CPU of the whole machine.
            - name: BOROUGH_THREADS
              valueFrom:
                resourceFieldRef: {resource: requests.cpu}
          ports:
            - {name: grpc, containerPort: 7070}
            - {name: admin, containerPort: 7071}
          # Passes before the data is open.
          startupProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 2
            failureThreshold: 1800
          # Passes without a quorum, because a restart would not restore one, and during a start that makes progress.
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 5
            # A restarted pod has a new address, and DNS may cache the old one for 30 s. Wait that long before the next node
            # may stop. Unlike minReadySeconds, this also holds back `kubectl drain`.
            successThreshold: 15
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/borough}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
# One node at a time: with three replicas a shard keeps its quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: borough-node
  namespace: borough
spec:
  maxUnavailable: 1
  # A node that is catching up may be needed for a quorum. Evict it only while all others are ready.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app: borough-node}
---
# Disruption budgets do not apply to scaling, and two nodes that stop together can take a shard's quorum with them.
# Scaling to 0 is allowed, because it stops the cluster on purpose.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: borough-scale-down
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: borough}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [borough-node]
  variables:
    - {name: before, expression: "oldObject.?spec.?replicas.orValue(0)"}
    - {name: after, expression: "object.?spec.?replicas.orValue(0)"}
  validations:
    - expression: variables.after == 0 || variables.after >= variables.before - 1
      message: >-
        stopping several nodes at once can make shards unavailable. Set `replicas` to the current number of nodes,
        or lower it by one after each `borough cluster remove`
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: borough-scale-down
spec:
  policyName: borough-scale-down
  validationActions: [Deny]
---
# Creates the cluster once all nodes respond. Does nothing if it already exists.
apiVersion: batch/v1
kind: Job
metadata:
  name: borough-init
  namespace: borough
spec:
  backoffLimit: 10
  # Jobs are immutable. Deleting the finished Job lets you apply this file again with a new image.
  ttlSecondsAfterFinished: 300
  template:
    spec:
      restartPolicy: OnFailure
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init
          image: borough:latest
          imagePullPolicy: IfNotPresent
          args:
            - cluster
            - init
            - --if-absent
            - --node=borough-node-0.borough-node.borough.svc:7070,borough-node-1.borough-node.borough.svc:7070,borough-node-2.borough-node.borough.svc:7070
            - --wait=10m
          env:
            # Only for a new cluster. An existing one changes with `borough cluster set-engine`.
            - {name: BOROUGH_ENGINE, value: fjall}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
---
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

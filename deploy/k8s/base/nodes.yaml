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

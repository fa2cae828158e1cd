apiVersion: v1
kind: Service
metadata: {name: borough-router, namespace: borough}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: borough-router}
  ports:
    - {name: http, port: 8080}
---
apiVersion: v1
kind: Service
metadata: {name: borough-prometheus, namespace: borough}
spec:
  selector: {app: borough-prometheus}
  ports:
    - {name: http, port: 9090}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: borough-prometheus, namespace: borough}
spec:
  serviceName: borough-prometheus
  selector:
    matchLabels: {app: borough-prometheus}
  template:
    metadata:
      labels: {app: borough-prometheus}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        fsGroup: 65534
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: prometheus
          image: prom/prometheus:v3.5.0
          args: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
          ports:
            - {name: http, containerPort: 9090}
          readinessProbe:
            httpGet: {path: /-/ready, port: http}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /prometheus}
            - {name: config, mountPath: /etc/prometheus}
            - {name: rules, mountPath: /etc/borough/rules}
            - {name: ca, mountPath: /etc/borough/tls}
      volumes:
        - {name: config, configMap: {name: borough-prometheus}}
        - {name: rules, configMap: {name: borough-alerts}}
        - {name: ca, secret: {secretName: borough-router-tls, items: [{key: ca.crt, path: ca.crt}]}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}

apiVersion: apps/v1
kind: StatefulSet
metadata: {name: borough-node, namespace: borough}
spec:
  template:
    spec:
      # A machine that ran two nodes could take a shard's quorum with it.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: borough-node}
      containers:
        - name: node
          env:
            - {name: BOROUGH_INSECURE, $patch: delete}
            - {name: BOROUGH_CLUSTER_TLS__CA, value: /etc/borough/ca.crt}
            - {name: BOROUGH_CLUSTER_TLS__CERT, value: /etc/borough/tls.crt}
            - {name: BOROUGH_CLUSTER_TLS__KEY, value: /etc/borough/tls.key}
          volumeMounts:
            - {name: tls, mountPath: /etc/borough, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: borough-node-tls}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: borough-router, namespace: borough}
spec:
  template:
    metadata:
      annotations: {prometheus.io/scheme: https}
    spec:
      containers:
        - name: router
          env:
            - {name: BOROUGH_INSECURE, $patch: delete}
            - {name: BOROUGH_CLUSTER_TLS__CA, value: /etc/borough/ca.crt}
            - {name: BOROUGH_CLUSTER_TLS__CERT, value: /etc/borough/tls.crt}
            - {name: BOROUGH_CLUSTER_TLS__KEY, value: /etc/borough/tls.key}
            - {name: BOROUGH_TLS__CERT, value: /etc/borough/tls.crt}
            - {name: BOROUGH_TLS__KEY, value: /etc/borough/tls.key}
          livenessProbe: {httpGet: {scheme: HTTPS}}
          readinessProbe: {httpGet: {scheme: HTTPS}}
          volumeMounts:
            - {name: tls, mountPath: /etc/borough, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: borough-router-tls}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: borough-init, namespace: borough}
spec:
  template:
    spec:
      containers:
        - name: init
          env:
            - {name: BOROUGH_CERT_DIR, value: /etc/borough}
            - name: BOROUGH_TOKEN
              valueFrom:
                secretKeyRef: {name: borough-admin-token, key: token}
          volumeMounts:
            - {name: tls, mountPath: /etc/borough, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: borough-admin-tls
            items:
              - {key: ca.crt, path: ca.crt}
              - {key: tls.crt, path: admin.crt}
              - {key: tls.key, path: admin.key}

# Needs a Secret `borough-backup` with BACKUP_URL (s3://BUCKET/PREFIX), AWS_ACCESS_KEY_ID,
# AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL.
apiVersion: batch/v1
kind: CronJob
metadata: {name: borough-backup, namespace: borough}
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 4
      template:
        spec:
          restartPolicy: OnFailure
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: borough:latest
              imagePullPolicy: IfNotPresent
              args:
                - backup
                - run
                - --to=$(BACKUP_URL)
                - --keep=30d
                - --cert-dir=/etc/borough
                - --nodes=borough-node-0.borough-node.borough.svc:7070
                - --nodes=borough-node-1.borough-node.borough.svc:7070
              env:
                - name: BACKUP_URL
                  valueFrom:
                    secretKeyRef: {name: borough-backup, key: BACKUP_URL}
              envFrom:
                - secretRef: {name: borough-backup}
              resources:
                requests: {cpu: 500m, memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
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

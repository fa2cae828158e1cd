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

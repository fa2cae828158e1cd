# One node and one router for a development cluster: no redundancy, TLS or tokens.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base]
replicas:
  - {name: borough-node, count: 1}
patches:
  - target: {kind: StatefulSet}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/args/5, value: "--join=borough-node-0.borough-node.borough.svc:7070"}
      - {op: remove, path: /spec/template/spec/containers/0/readinessProbe/successThreshold}
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests, value: {cpu: 250m, memory: 256Mi}}
  - target: {kind: Job}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/args/3, value: "--node=borough-node-0.borough-node.borough.svc:7070"}
  - target: {kind: Deployment}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/args/2, value: "--nodes=borough-node-0.borough-node.borough.svc:7070"}
  - patch: |
      $patch: delete
      apiVersion: autoscaling/v2
      kind: HorizontalPodAutoscaler
      metadata: {name: borough-router, namespace: borough}

# The tls overlay for a new cluster that starts with one shard; see docs/operate/operating.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../tls]
patches:
  - target: {kind: Job, name: borough-init}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --start-small}

# Mutual TLS, HTTPS and tokens. Needs cert-manager and the secret borough-admin-token; see docs/operate/installation.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base, certificates.yaml]
patches:
  - path: workloads.yaml

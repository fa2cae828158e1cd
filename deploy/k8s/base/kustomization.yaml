# Three nodes and two routers, without TLS or tokens. For production, use overlays/tls.
# The manifests use kustomize and not Helm, so that they stay plain YAML which tests can validate and run.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [namespace.yaml, nodes.yaml, scale-down.yaml, init.yaml, routers.yaml]

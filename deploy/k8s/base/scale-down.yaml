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

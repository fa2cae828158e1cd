# A private CA and one certificate per role. cert-manager renews them, and Borough reloads them without a restart.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: borough-self-signed, namespace: borough}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: borough-ca, namespace: borough}
spec:
  secretName: borough-ca
  commonName: Borough CA
  isCA: true
  duration: 87600h
  # With a new key, renewed certificates would be rejected by pods that still trust the old one.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: borough-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: borough-ca, namespace: borough}
spec:
  ca: {secretName: borough-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: borough-node, namespace: borough}
spec:
  secretName: borough-node-tls
  commonName: node.borough.internal
  dnsNames: [node.borough.internal]
  usages: [digital signature, client auth, server auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: borough-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: borough-router, namespace: borough}
spec:
  secretName: borough-router-tls
  commonName: router.borough.internal
  dnsNames: [router.borough.internal, borough.borough.svc, borough.borough.svc.cluster.local, localhost]
  usages: [digital signature, client auth, server auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: borough-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: borough-admin, namespace: borough}
spec:
  secretName: borough-admin-tls
  commonName: admin.borough.internal
  dnsNames: [admin.borough.internal]
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: borough-ca}

# The tls overlay with an hourly backup to S3.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../tls, cronjob.yaml]

# Three nodes and two routers with mutual TLS and tokens, nginx for HTTPS, and Prometheus with the alert rules.
#   deploy/docker/setup
#   docker compose -f deploy/docker/compose.secure.yaml up --build
# Then open https://localhost:8443/console.
name: borough-secure

x-borough: &borough
  image: borough
  # node-1 builds the image. Several services that build one tag at once fail with the containerd image store.
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *borough
  secrets: [ca.crt, node.crt, node.key]
  # A node with much data is not unhealthy while it opens it.
  healthcheck: {start_period: 12h}
  environment:
    BOROUGH_DATA_DIR: /var/lib/borough
    BOROUGH_LISTEN: 0.0.0.0:7070
    BOROUGH_ADMIN_LISTEN: 0.0.0.0:7071
    BOROUGH_JOIN: node-1:7070,node-2:7070,node-3:7070
    BOROUGH_CLUSTER_TLS__CA: /run/secrets/ca.crt
    BOROUGH_CLUSTER_TLS__CERT: /run/secrets/node.crt
    BOROUGH_CLUSTER_TLS__KEY: /run/secrets/node.key
    BOROUGH_LOG_FORMAT: json

x-router: &router
  <<: *borough
  command: [router]
  depends_on: [node-1, node-2, node-3]
  secrets: [ca.crt, router.crt, router.key]
  environment:
    BOROUGH_LISTEN: 0.0.0.0:8080
    BOROUGH_NODES: node-1:7070,node-2:7070,node-3:7070
    BOROUGH_CLUSTER_TLS__CA: /run/secrets/ca.crt
    BOROUGH_CLUSTER_TLS__CERT: /run/secrets/router.crt
    BOROUGH_CLUSTER_TLS__KEY: /run/secrets/router.key
    BOROUGH_TLS__BEHIND_PROXY: "true"
    BOROUGH_RATE_LIMIT__TRUST_FORWARDED: "true"
    BOROUGH_LOG_FORMAT: json

services:
  node-1:
    <<: *node
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile}
    command: [node, "--advertise=node-1:7070"]
    volumes: ["node-1:/var/lib/borough"]
  node-2:
    <<: *node
    command: [node, "--advertise=node-2:7070"]
    volumes: ["node-2:/var/lib/borough"]
  node-3:
    <<: *node
    command: [node, "--advertise=node-3:7070"]
    volumes: ["node-3:/var/lib/borough"]

  # Creates the cluster and its first admin token. Does nothing if the cluster exists.
  init:
    <<: *borough
    restart: "on-failure:5"
    healthcheck: {disable: true}
    command: cluster init --if-absent --node=node-1:7070,node-2:7070,node-3:7070 --wait=2m --cert-dir=/run/secrets ${INIT_FLAGS:-}
    depends_on: [node-1, node-2, node-3]
    secrets: [ca.crt, admin.crt, admin.key]
    environment:
      BOROUGH_ENGINE: fjall
      BOROUGH_TOKEN: ${BOROUGH_TOKEN:?run deploy/docker/setup first}

  router-1: *router
  router-2: *router

  nginx:
    image: nginx:1.30
    restart: unless-stopped
    ports: ["127.0.0.1:8443:8443"]
    secrets: [https.crt, https.key]
    volumes: ["./nginx.conf:/etc/nginx/conf.d/default.conf:ro"]

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../monitoring/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - prometheus:/prometheus
    # Unless a service waits for `init`, `up --wait` takes its exit for a failure.
    depends_on:
      init: {condition: service_completed_successfully, required: false}

secrets:
  ca.crt: {file: certs/ca.crt}
  node.crt: {file: certs/node.crt}
  node.key: {file: certs/node.key}
  router.crt: {file: certs/router.crt}
  router.key: {file: certs/router.key}
  admin.crt: {file: certs/admin.crt}
  admin.key: {file: certs/admin.key}
  # Point these at your own certificate if clients should not have to trust certs/ca.crt.
  https.crt: {file: certs/router.crt}
  https.key: {file: certs/router.key}

volumes:
  node-1:
  node-2:
  node-3:
  prometheus:

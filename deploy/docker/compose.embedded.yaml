# Three nodes, each with a router: docker compose -f deploy/docker/compose.embedded.yaml up --build
# Then: curl http://127.0.0.1:8080/admin/v1/cluster    (or port 8081 or 8082)
# This cluster has no TLS and no tokens. See docs/operate/proxies.md.
name: borough-embedded

x-node: &node
  image: borough
  # node-1 builds the image. Several services that build one tag at once fail with the containerd image store.
  pull_policy: never
  # Forwards signals, which CLI commands would ignore as PID 1.
  init: true
  restart: unless-stopped
  # Time to drain the router, transfer leadership and flush to disk.
  stop_grace_period: 45s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A node with much data is not unhealthy while it opens it.
  healthcheck: {start_period: 12h}
  command: [node, --data-dir, /var/lib/borough, --listen, "0.0.0.0:7070", --admin-listen, "0.0.0.0:7071", --router-listen, "0.0.0.0:8080", --join, "node-1:7070,node-2:7070,node-3:7070"]

# BOROUGH_ROUTER__ADVERTISE is for clients on the host. For clients in this network, remove it: the default is http://node-1:8080.
services:
  node-1:
    <<: *node
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    environment: {BOROUGH_INSECURE: "true", BOROUGH_ADVERTISE: "node-1:7070", BOROUGH_ZONE: a, BOROUGH_ROUTER__ADVERTISE: "http://127.0.0.1:8080"}
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["node-1:/var/lib/borough"]
  node-2:
    <<: *node
    environment: {BOROUGH_INSECURE: "true", BOROUGH_ADVERTISE: "node-2:7070", BOROUGH_ZONE: b, BOROUGH_ROUTER__ADVERTISE: "http://127.0.0.1:8081"}
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["node-2:/var/lib/borough"]
  node-3:
    <<: *node
    environment: {BOROUGH_INSECURE: "true", BOROUGH_ADVERTISE: "node-3:7070", BOROUGH_ZONE: c, BOROUGH_ROUTER__ADVERTISE: "http://127.0.0.1:8082"}
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["node-3:/var/lib/borough"]

  # Creates the cluster once all nodes respond. Does nothing if it already exists. `up --wait` takes its exit for a failure.
  init:
    <<: *node
    restart: "on-failure:5"
    healthcheck: {disable: true}
    command: cluster init --if-absent --node node-1:7070,node-2:7070,node-3:7070 --wait 2m ${INIT_FLAGS:-}
    environment:
      BOROUGH_ENGINE: fjall
    depends_on: [node-1, node-2, node-3]

volumes:
  node-1:
  node-2:
  node-3:

# Three nodes and a router: docker compose -f deploy/docker/compose.yaml up --build
# Then: curl http://127.0.0.1:8080/admin/v1/cluster
# This cluster has no TLS and no tokens. compose.secure.yaml has both, with nginx and Prometheus.
name: borough

x-node: &node
  image: borough
  # node-1 builds the image. Several services that build one tag at once fail with the containerd image store.
  pull_policy: never
  # Forwards signals, which CLI commands would ignore as PID 1.
  init: true
  restart: unless-stopped
  # Time to transfer leadership and flush to disk.
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # The image's own user. Volumes from releases 0.1 and 0.2 belong to root; see CHANGELOG.md.
  user: ${CONTAINER_USER:-65532}
  # Only this stack's containers and the host can connect.
  environment: {BOROUGH_INSECURE: "true"}

# A node with much data is not unhealthy while it opens it.
x-node-health: &node-health {start_period: 12h}

services:
  node-1:
    <<: *node
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    command: [node, --data-dir, /var/lib/borough, --listen, "0.0.0.0:7070", --admin-listen, "0.0.0.0:7071", --advertise, "node-1:7070", --zone, a, --join, "node-2:7070,node-3:7070"]
    volumes: ["node-1:/var/lib/borough"]
    healthcheck: *node-health
  node-2:
    <<: *node
    command: [node, --data-dir, /var/lib/borough, --listen, "0.0.0.0:7070", --admin-listen, "0.0.0.0:7071", --advertise, "node-2:7070", --zone, b, --join, "node-1:7070,node-3:7070"]
    volumes: ["node-2:/var/lib/borough"]
    healthcheck: *node-health
  node-3:
    <<: *node
    command: [node, --data-dir, /var/lib/borough, --listen, "0.0.0.0:7070", --admin-listen, "0.0.0.0:7071", --advertise, "node-3:7070", --zone, c, --join, "node-1:7070,node-2:7070"]
    volumes: ["node-3:/var/lib/borough"]
    healthcheck: *node-health

  # Creates the cluster once all nodes respond. Does nothing if it already exists.
  init:
    <<: *node
    restart: "on-failure:5"
    healthcheck: {disable: true}
    command: cluster init --if-absent --node node-1:7070,node-2:7070,node-3:7070 --wait 2m ${INIT_FLAGS:-}
    environment:
      BOROUGH_ENGINE: fjall
    depends_on: [node-1, node-2, node-3]

  router:
    <<: *node
    command: [router, --listen, "0.0.0.0:8080", --nodes, "node-1:7070,node-2:7070,node-3:7070"]
    ports: ["127.0.0.1:8080:8080"]
    # Unless a service waits for `init`, `up --wait` takes its exit for a failure.
    depends_on:
      init: {condition: service_completed_successfully, required: false}

volumes:
  node-1:
  node-2:
  node-3:

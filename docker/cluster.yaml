# A three-node cluster on a private network, with one volume per node.
# LEVERET_PASSWORD=… LEVERET_SECRET=… docker compose -f docker/cluster.yaml up
x-node: &node
  image: leveret:latest
  build:
    context: ..
    dockerfile: docker/Dockerfile
  ulimits:
    nofile: ${LEVERET_FILES:-65536}
  stop_grace_period: 30s
  restart: unless-stopped

x-environment: &environment
  # Identical on all nodes.
  LEVERET_LISTENERS__PEER: 0.0.0.0:25672
  LEVERET_CLUSTER__NAME: leveret
  LEVERET_CLUSTER__SECRET: ${LEVERET_SECRET:?set LEVERET_SECRET to at least 16 characters}
  LEVERET_CLUSTER__PEERS: a@a:25672,b@b:25672,c@c:25672
  # The administrator that is created on first boot, instead of guest.
  LEVERET_DEFAULT_USER: admin
  LEVERET_DEFAULT_PASS: ${LEVERET_PASSWORD:?set LEVERET_PASSWORD}

# Ports are published on loopback only. The metrics endpoint is unauthenticated.
services:
  a:
    <<: *node
    hostname: a
    environment:
      <<: *environment
      LEVERET_NODE__NAME: a
    ports: ["127.0.0.1:5672:5672", "127.0.0.1:15672:15672", "127.0.0.1:15692:15692"]
    volumes: ["data-a:/var/lib/leveret"]
  b:
    <<: *node
    hostname: b
    environment:
      <<: *environment
      LEVERET_NODE__NAME: b
    ports: ["127.0.0.1:5673:5672", "127.0.0.1:15673:15672", "127.0.0.1:15693:15692"]
    volumes: ["data-b:/var/lib/leveret"]
  c:
    <<: *node
    hostname: c
    environment:
      <<: *environment
      LEVERET_NODE__NAME: c
    ports: ["127.0.0.1:5674:5672", "127.0.0.1:15674:15672", "127.0.0.1:15694:15692"]
    volumes: ["data-c:/var/lib/leveret"]

# Compose would take a name of one letter for a Windows drive.
volumes:
  data-a:
  data-b:
  data-c:

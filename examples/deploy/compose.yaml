# Three members on one machine, to try a cluster with containers:
#
#     kvserver token create --new > examples/deploy/join.token
#     docker compose -f examples/deploy/compose.yaml up --wait --build
#     docker compose -f examples/deploy/compose.yaml exec node1 kvctl endpoint status --cluster -w table
#
# Programs on this machine reach it at https://127.0.0.1:2379, with a certificate:
#
#     docker compose -f examples/deploy/compose.yaml exec node1 kvserver cert client shop
#     docker compose -f examples/deploy/compose.yaml cp node1:/data/shop .
#
# For production, see docs/how-to/deploy-a-cluster.md.

x-node: &node
  build: # no "image": builds that share a name can collide
    context: ../..
    dockerfile: examples/deploy/Containerfile
  command:
    - --join=node1,node2,node3
    - --token-file=/run/secrets/token
    - --auto-compaction-retention=1h
  secrets: [token]
  environment: # what /data/admin.env has, for the health check and for "exec"
    ETCDCTL_ENDPOINTS: https://127.0.0.1:2379
    ETCDCTL_CACERT: /data/member/cluster/members-ca.crt
    ETCDCTL_CERT: /data/member/cluster/admin.crt
    ETCDCTL_KEY: /data/member/cluster/admin.key
  read_only: true
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck: # a member with a new volume is healthy when it votes
    test: [CMD, kvctl, endpoint, health]
    interval: 10s
    timeout: 10s
    start_period: 30s

services:
  node1:
    <<: *node
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["node1:/data"]
  node2:
    <<: *node
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["node2:/data"]
  node3:
    <<: *node
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["node3:/data"]

secrets:
  token:
    file: join.token # has to be readable for the image's user, 10001

volumes:
  node1:
  node2:
  node3:

# Three members without TLS and authentication. See "Docker Compose" in docs/deployment.md.
#
# The members advertise their container names, which other containers and joining members need. The host cannot resolve these names,
# so its clients need all published ports: METCD_ENDPOINTS=localhost:3379,localhost:4379,localhost:5379
name: metcd

x-member: &member
  image: metcd:0.10.0
  # In a public registry, this name could belong to anyone.
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 20s
  mem_limit: 1g

x-cluster: &cluster
  METCD__LISTEN__PEER: 0.0.0.0:3380
  METCD__CLUSTER__MEMBERS: 1=http://metcd1:3380,2=http://metcd2:3380,3=http://metcd3:3380
  # A member whose volume is lost joins again with a new ID.
  METCD__CLUSTER__REPLACE_LOST_MEMBERS: "true"
  METCD__LIMITS__MAX_STORE_BYTES: 256MiB

services:
  metcd1:
    <<: *member
    # Builds the image of all members from a clone, unless it exists.
    build: ..
    environment: {<<: *cluster, METCD__NODE__ID: 1, METCD__ADVERTISE__CLIENT_URL: "http://metcd1:3379"}
    ports: ["127.0.0.1:3379:3379"]
    volumes: ["data1:/data"]
  metcd2:
    <<: *member
    environment: {<<: *cluster, METCD__NODE__ID: 2, METCD__ADVERTISE__CLIENT_URL: "http://metcd2:3379"}
    ports: ["127.0.0.1:4379:3379"]
    volumes: ["data2:/data"]
  metcd3:
    <<: *member
    environment: {<<: *cluster, METCD__NODE__ID: 3, METCD__ADVERTISE__CLIENT_URL: "http://metcd3:3379"}
    ports: ["127.0.0.1:5379:3379"]
    volumes: ["data3:/data"]

volumes: {data1: {}, data2: {}, data3: {}}

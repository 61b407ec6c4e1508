# Three nodes and a gateway on one machine, with TLS. The guide is docs/operating/deploy/container.md.
name: kvstore

x-common: &common
  image: kvstore
  # The `certs` service builds the image. An image of this name in a public registry is not ours.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *common
  restart: unless-stopped
  # Unlike the default driver, this one rotates its files.
  logging: { driver: local }
  depends_on:
    certs: { condition: service_completed_successfully }

x-node: &node
  <<: *server
  healthcheck:
    test: [CMD, kvstore, probe, "127.0.0.1:9101/readyz"]
    interval: 2s
    # A node is not ready until it has loaded its data and caught up.
    start_period: 5m

x-node-environment: &node-environment
  KVSTORE_NODE_HOST: 0.0.0.0
  KVSTORE_NODE_PORT: 9001
  KVSTORE_NODE_HTTP: 0.0.0.0:9101
  KVSTORE_NODE_PEERS: 1=node-1:9001,2=node-2:9001,3=node-3:9001
  KVSTORE_NODE_DATA_DIR: /var/lib/kvstore
  KVSTORE_NODE_TLS: /etc/kvstore/node

x-endpoints: &endpoints node-1:9001,node-2:9001,node-3:9001

services:
  node-1:
    <<: *node
    environment:
      <<: *node-environment
      KVSTORE_NODE_ID: 1
      KVSTORE_NODE_ADVERTISE: node-1:9001
    volumes: ["data-1:/var/lib/kvstore", "node-tls:/etc/kvstore/node:ro"]

  node-2:
    <<: *node
    environment:
      <<: *node-environment
      KVSTORE_NODE_ID: 2
      KVSTORE_NODE_ADVERTISE: node-2:9001
    volumes: ["data-2:/var/lib/kvstore", "node-tls:/etc/kvstore/node:ro"]

  node-3:
    <<: *node
    environment:
      <<: *node-environment
      KVSTORE_NODE_ID: 3
      KVSTORE_NODE_ADVERTISE: node-3:9001
    volumes: ["data-3:/var/lib/kvstore", "node-tls:/etc/kvstore/node:ro"]

  gateway:
    <<: *server
    entrypoint: [kv_gateway]
    environment:
      KVSTORE_GATEWAY_ENDPOINTS: *endpoints
      KVSTORE_GATEWAY_TLS: /etc/kvstore/gateway/gateway.pem
      KVSTORE_GATEWAY_LISTEN: 0.0.0.0:2379
      KVSTORE_GATEWAY_LISTEN_TLS: /etc/kvstore/gateway/gateway.pem
      KVSTORE_GATEWAY_ADVERTISE: https://127.0.0.1:2379
      KVSTORE_GATEWAY_HTTP: 0.0.0.0:2381
    volumes: ["gateway-tls:/etc/kvstore/gateway:ro"]
    ports: ["127.0.0.1:2379:2379"]
    healthcheck:
      test: [CMD, kvstore, probe, "127.0.0.1:2381/readyz"]
      interval: 2s
      start_period: 5m

  # `docker compose run --rm certs ARGUMENTS` runs `kvstore certs`. Only this service can read the CA's key. Without
  # arguments, as on every `up`, it hands the other services their certificates and the revocation list.
  certs:
    <<: *common
    build: { context: ../.., dockerfile: deploy/container/Dockerfile }
    network_mode: none
    entrypoint: [kvstore, certs, --dir, /etc/kvstore/ca]
    command:
      - export
      - node-1=/etc/kvstore/node
      - node-2=/etc/kvstore/node
      - node-3=/etc/kvstore/node
      - gateway=/etc/kvstore/gateway
      - admin=/etc/kvstore/client
    volumes:
      - ca:/etc/kvstore/ca
      - node-tls:/etc/kvstore/node
      - gateway-tls:/etc/kvstore/gateway
      - client-tls:/etc/kvstore/client

  # `docker compose run --rm client ARGUMENTS` runs `kv_client` as the admin. The profile keeps `up` from starting it.
  client:
    <<: *common
    profiles: [tools]
    entrypoint: [kv_client]
    environment:
      KVSTORE_ENDPOINTS: *endpoints
      KVSTORE_TLS: /etc/kvstore/client/admin.pem
    volumes: ["client-tls:/etc/kvstore/client:ro"]

volumes:
  data-1:
  data-2:
  data-3:
  ca:
  node-tls:
  gateway-tls:
  client-tls:

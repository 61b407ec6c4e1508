# Three members and a gateway on one machine, with TLS. The guide is etcd/docs/container.md.
name: kvstore

x-common: &common
  image: kvstore
  # The service `m1` builds the image. An image of this name in a public registry is not ours.
  pull_policy: never
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *common
  restart: unless-stopped
  # Unlike the default driver, this one rotates its files.
  logging: { driver: local }
  healthcheck:
    test: [CMD, kvstore, probe, "127.0.0.1:2381/readyz"]
    interval: 2s
    # A member is not ready until it has loaded its data and caught up.
    start_period: 5m

x-member-environment: &member-environment
  ETCD_DATA_DIR: /var/lib/kvstore
  ETCD_INITIAL_CLUSTER: m1=https://m1:2380,m2=https://m2:2380,m3=https://m3:2380
  # Change this to `existing` once the cluster exists. Three lost volumes then cannot start an empty cluster.
  ETCD_INITIAL_CLUSTER_STATE: new
  ETCD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: https://0.0.0.0:2380
  ETCD_LISTEN_METRICS_URLS: http://0.0.0.0:2381
  ETCD_CERT_FILE: /etc/kvstore/member/member.crt
  ETCD_KEY_FILE: /etc/kvstore/member/member.key
  ETCD_TRUSTED_CA_FILE: /etc/kvstore/member/ca.crt
  ETCD_CLIENT_CERT_AUTH: "true"
  ETCD_PEER_CERT_FILE: /etc/kvstore/member/member.crt
  ETCD_PEER_KEY_FILE: /etc/kvstore/member/member.key
  ETCD_PEER_TRUSTED_CA_FILE: /etc/kvstore/member/ca.crt

x-root-environment: &root-environment
  KVSTORE_ENDPOINTS: &endpoints https://m1:2379,https://m2:2379,https://m3:2379
  KVSTORE_CACERT: /etc/kvstore/root/ca.crt
  KVSTORE_CERT: /etc/kvstore/root/root.crt
  KVSTORE_KEY: /etc/kvstore/root/root.key

services:
  m1:
    <<: *server
    build: { context: ../../.., dockerfile: deploy/container/Dockerfile }
    environment:
      <<: *member-environment
      ETCD_NAME: m1
      ETCD_ADVERTISE_CLIENT_URLS: https://m1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://m1:2380
    # The guide verifies and restores backups in this service, which copies them to /tmp.
    volumes: ["data-1:/var/lib/kvstore", "member-certs:/etc/kvstore/member:ro", "scratch:/tmp"]

  m2:
    <<: *server
    environment:
      <<: *member-environment
      ETCD_NAME: m2
      ETCD_ADVERTISE_CLIENT_URLS: https://m2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://m2:2380
    volumes: ["data-2:/var/lib/kvstore", "member-certs:/etc/kvstore/member:ro"]

  m3:
    <<: *server
    environment:
      <<: *member-environment
      ETCD_NAME: m3
      ETCD_ADVERTISE_CLIENT_URLS: https://m3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://m3:2380
    volumes: ["data-3:/var/lib/kvstore", "member-certs:/etc/kvstore/member:ro"]

  # Serves the host's loopback, and hides the failure of a member. Containers can also use the members directly.
  gateway:
    <<: *server
    command: [kv_gateway]
    environment:
      <<: *root-environment
      KVSTORE_GATEWAY_LISTEN: 0.0.0.0:2379
      KVSTORE_GATEWAY_ADVERTISE: https://127.0.0.1:2379
      KVSTORE_GATEWAY_HTTP: 0.0.0.0:2381
      KVSTORE_GATEWAY_CERT_FILE: /etc/kvstore/member/member.crt
      KVSTORE_GATEWAY_KEY_FILE: /etc/kvstore/member/member.key
      KVSTORE_GATEWAY_TRUSTED_CA_FILE: /etc/kvstore/member/ca.crt
      KVSTORE_GATEWAY_CLIENT_CERT_AUTH: "true"
    # Only a gateway with root's certificate may act for the users in its callers' certificates.
    volumes: ["member-certs:/etc/kvstore/member:ro", "root-certs:/etc/kvstore/root:ro"]
    ports: ["127.0.0.1:2379:2379"]

  # `docker compose run --rm certs NAME [HOST...]` writes a certificate. The profile keeps `up` from starting it.
  certs:
    extends: { file: ../../../deploy/container/compose.yaml, service: certs }

  # `docker compose run --rm client COMMAND` runs etcdctl or kv_client as the user root.
  client:
    <<: *common
    profiles: [tools]
    command: [kv_client, status]
    environment:
      <<: *root-environment
      ETCDCTL_ENDPOINTS: *endpoints
      ETCDCTL_CACERT: /etc/kvstore/root/ca.crt
      ETCDCTL_CERT: /etc/kvstore/root/root.crt
      ETCDCTL_KEY: /etc/kvstore/root/root.key
    volumes: ["root-certs:/etc/kvstore/root:ro"]

volumes:
  data-1:
  data-2:
  data-3:
  certs:
  member-certs:
  root-certs:
  scratch:

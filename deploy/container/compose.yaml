# Three nodes of kvstore on one machine, with TLS and users. The guide is docs/run.md#with-compose.
# The Compose file of kv_etcd has the name `kvstore`. Under the same name, the two would share volumes.
name: kvstore-nodes

x-common: &common
  image: kvstore
  # The service `node-1` builds the image. An image of this name in a public registry is not ours.
  pull_policy: never
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *common
  # With `--join`, a node never forms a cluster, whichever volumes are empty. Only the service `bootstrap` does.
  command: [kvstore, --join]
  restart: unless-stopped
  # Unlike the default driver, this one rotates its files.
  logging: { driver: local }
  healthcheck:
    test: [CMD, kvstore, probe, "127.0.0.1:2381/readyz"]
    interval: 2s
    # A node is not ready until it has loaded its data and caught up.
    start_period: 5m

x-node-environment: &node-environment
  KVSTORE_NODE_PEERS: 1=node-1:9001,2=node-2:9002,3=node-3:9003
  KVSTORE_NODE_CERT_FILE: /etc/kvstore/member/member.crt
  KVSTORE_NODE_KEY_FILE: /etc/kvstore/member/member.key
  KVSTORE_NODE_TRUSTED_CA_FILE: /etc/kvstore/member/ca.crt
  KVSTORE_NODE_CLIENT_CERT_AUTH: "true"

x-server-environment: &server-environment
  <<: *node-environment
  KVSTORE_NODE_HOST: 0.0.0.0
  KVSTORE_NODE_HTTP: 127.0.0.1:2381
  KVSTORE_NODE_DATA_DIR: /var/lib/kvstore/data
  KVSTORE_NODE_ROOT_PASSWORD_FILE: /etc/kvstore/member/root.password
  # `kvstore restore -` and `kvstore inspect -` copy their input, and only the volume is writable.
  TMPDIR: /var/lib/kvstore

# These services need a shell, which the main image lacks. The profile keeps `up` from starting them.
x-tool: &tool
  <<: *common
  profiles: [tools]
  image: kvstore-certs
  build: { context: ../.., dockerfile: deploy/container/Dockerfile, target: certs }
  network_mode: none

services:
  node-1:
    <<: *node
    build: { context: ../.., dockerfile: deploy/container/Dockerfile }
    environment:
      <<: *server-environment
      KVSTORE_NODE_ID: "1"
      KVSTORE_NODE_PORT: "9001"
      KVSTORE_NODE_ADVERTISE: node-1:9001
    volumes: ["data-1:/var/lib/kvstore", "member-certs:/etc/kvstore/member:ro"]
    ports: ["127.0.0.1:9001:9001"]

  node-2:
    <<: *node
    environment:
      <<: *server-environment
      KVSTORE_NODE_ID: "2"
      KVSTORE_NODE_PORT: "9002"
      KVSTORE_NODE_ADVERTISE: node-2:9002
    volumes: ["data-2:/var/lib/kvstore", "member-certs:/etc/kvstore/member:ro"]
    ports: ["127.0.0.1:9002:9002"]

  node-3:
    <<: *node
    environment:
      <<: *server-environment
      KVSTORE_NODE_ID: "3"
      KVSTORE_NODE_PORT: "9003"
      KVSTORE_NODE_ADVERTISE: node-3:9003
    volumes: ["data-3:/var/lib/kvstore", "member-certs:/etc/kvstore/member:ro"]
    ports: ["127.0.0.1:9003:9003"]

  # `docker compose run --rm certs NAME [HOST...]` writes a certificate.
  certs:
    <<: *tool
    # Only this service mounts the volume with the CA's key. It copies the files of `member` and `root` to a volume
    # each, and renames them into place so that a running server never reads part of a file.
    entrypoint:
      - sh
      - -ec
      - |
        cd /var/lib/kvstore
        kvstore certs . "$$@"
        for name in member root; do
          [ -e $$name.key ] || continue
          for file in ca.crt $$name.key $$name.crt; do
            cp -p $$file /etc/kvstore/$$name/part
            sync /etc/kvstore/$$name/part
            mv /etc/kvstore/$$name/part /etc/kvstore/$$name/$$file
          done
        done
      - certs
    volumes: ["certs:/var/lib/kvstore", "member-certs:/etc/kvstore/member", "root-certs:/etc/kvstore/root"]

  # `docker compose run --rm bootstrap` runs all three nodes in one container until they have formed the cluster.
  bootstrap:
    <<: *tool
    extra_hosts: ["node-1:127.0.0.1", "node-2:127.0.0.1", "node-3:127.0.0.1"]
    environment: *node-environment
    # The last step creates root.password. The nodes do not start without that file, and this service refuses to run
    # with it. An interrupted run can therefore be repeated, but a finished one cannot. If that file is lost, the
    # volume `marker` still prevents a second cluster, and this service only creates a password.
    entrypoint:
      - sh
      - -ec
      - |
        fail() { echo "$$1: see docs/run.md#with-compose" >&2; exit 1; }
        trap 'fail "interrupted, so repeat the command"' INT TERM
        cd /etc/kvstore/member
        [ ! -e root.password ] || { : >/volumes/marker/formed; sync /volumes/marker; }
        [ ! -e root.password ] || fail "this project has had a cluster, so start it, or restore it if its data is lost"
        [ -e member.crt ] || fail "the nodes have no certificate, so run the service certs first"
        [ -s new.password ] || (umask 077; head -c 18 /dev/urandom | base64 >new.password; sync new.password)
        [ ! -e /volumes/marker/formed ] || { mv new.password root.password; sync .; exit; }
        for N in 1 2 3; do
          kvstore --id $$N --port 900$$N --advertise node-$$N:900$$N --data-dir /volumes/$$N/data \
            --root-password-file new.password &
          nodes="$$nodes $$!"
        done
        for N in 1 2 3; do
          until kvstore probe --cacert ca.crt https://node-$$N:900$$N/readyz >/dev/null 2>&1; do
            kill -0 $$nodes 2>/dev/null && [ $$((tries += 1)) -le 300 ] || fail "no cluster has formed, and the log above says why"
            sleep 0.2
          done
        done
        kill $$nodes
        wait
        : >/volumes/marker/formed
        sync /volumes/marker
        mv new.password root.password
        sync .
    volumes:
      - data-1:/volumes/1
      - data-2:/volumes/2
      - data-3:/volumes/3
      - member-certs:/etc/kvstore/member
      - marker:/volumes/marker

  # `docker compose run --rm client ARGUMENT...` runs kv_client as the user root.
  client:
    <<: *common
    profiles: [tools]
    entrypoint: [kv_client]
    command: [status]
    environment:
      KVSTORE_ENDPOINTS: https://node-1:9001,https://node-2:9002,https://node-3:9003
      KVSTORE_CACERT: /etc/kvstore/root/ca.crt
      KVSTORE_CERT: /etc/kvstore/root/root.crt
      KVSTORE_KEY: /etc/kvstore/root/root.key
    volumes: ["root-certs:/etc/kvstore/root:ro"]

volumes:
  data-1:
  data-2:
  data-3:
  marker:
  certs:
  member-certs:
  root-certs:

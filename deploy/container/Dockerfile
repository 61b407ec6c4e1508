# Build from the root of the repository: docker build --tag kvstore --file deploy/container/Dockerfile .

# Before 3.5.29, `etcdctl endpoint health --cluster` omits its password. Debian 13 has only 3.5.16,
# so the tools come from the next release.
FROM debian:forky-slim AS etcd-tools
WORKDIR /tmp
RUN apt-get update && apt-get download etcd-client etcd-server \
    && dpkg-deb --extract etcd-client_*.deb /etcd && dpkg-deb --extract etcd-server_*.deb /etcd

FROM rust:1.100-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --locked --profile dist --workspace --bin kvstore --bin kv_client --bin kv_gateway --bin kv_etcd
COPY --from=etcd-tools /etcd /etcd
# The tools run with this stage's libc, which is older than their own. ldd succeeds even if it is too old.
RUN /etcd/usr/bin/etcdctl version && /etcd/usr/bin/etcdutl version
RUN deploy/container/assemble-root target/dist /etcd/usr/bin /image \
    && install -D -m 644 -t /image/usr/share/doc/etcd-client /etcd/usr/share/doc/etcd-client/copyright \
    && install -D -m 644 -t /image/usr/share/doc/kvstore LICENSE-APACHE LICENSE-MIT \
    && deploy/licences >/image/usr/share/doc/kvstore/third-party-licences

# The services `certs` and `bootstrap` of compose.yaml need a shell, which the main image lacks.
FROM debian:forky-slim AS certs
COPY --from=build /image/usr/local/bin/kvstore /usr/local/bin/
RUN install -d -o 65532 -g 65532 -m 700 /var/lib/kvstore /etc/kvstore/member /etc/kvstore/root /volumes/1 /volumes/2 /volumes/3 /volumes/marker

# Like etcd's image, this one has no entrypoint and runs as root, because kubeadm's keys and data directory belong to root.
# Our Compose files and manifests run it as user 65532.
FROM scratch
COPY --from=build /image /
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]

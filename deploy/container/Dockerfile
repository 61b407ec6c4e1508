# Build from the root of the repository: docker build --tag kvstore --file deploy/container/Dockerfile .
# For the image that replaces etcd's, use `--target etcd --tag kvstore-etcd`.

FROM rust:1.95-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --locked --release --bins
RUN deploy/container/assemble-root target/release /image \
    && install -D -m 644 -t /image/usr/share/doc/kvstore LICENSE-APACHE LICENSE-MIT \
    && deploy/licences >/image/usr/share/doc/kvstore/third-party-licences

# Debian 12 has only etcd 3.4, which lacks etcdutl.
FROM debian:trixie-slim AS etcd-tools
RUN apt-get update && apt-get install --yes --no-install-recommends etcd-client etcd-server

FROM build AS build-etcd
COPY --from=etcd-tools /usr/bin/etcdctl /usr/bin/etcdutl /etcd-tools/
RUN deploy/container/assemble-root target/release /etcd-image /etcd-tools \
    && cp -R /image/usr/share/doc/kvstore /etcd-image/usr/share/doc
COPY --from=etcd-tools /usr/share/doc/etcd-client/copyright /etcd-image/usr/share/doc/etcd-client/

# Like etcd's image, this one has no entrypoint and runs as root, because kubeadm's keys and data directory belong to root.
FROM scratch AS etcd
COPY --from=build-etcd /etcd-image /
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]

FROM scratch AS kvstore
COPY --from=build /image /
# Kubernetes can verify `runAsNonRoot` only for a numeric user.
USER 65532:65532
WORKDIR /var/lib/kvstore
ENTRYPOINT ["kvstore"]

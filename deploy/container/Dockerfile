# Build from the root of the repository: docker build --tag kvstore --file deploy/container/Dockerfile .

FROM rust:1.95-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --locked --release --bins
RUN deploy/container/assemble-root target/release /image \
    && install -D -m 644 -t /image/usr/share/doc/kvstore LICENSE-APACHE LICENSE-MIT \
    && deploy/licences >/image/usr/share/doc/kvstore/third-party-licences

FROM scratch
COPY --from=build /image /
# Kubernetes can verify `runAsNonRoot` only for a numeric user.
USER 65532:65532
WORKDIR /var/lib/kvstore
ENTRYPOINT ["kvstore"]

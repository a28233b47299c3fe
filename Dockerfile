# syntax=docker/dockerfile:1
# Builds and starts a single member:
#
#   docker build -t metcd:0.10.0 .
#   docker run -d --name metcd -p 127.0.0.1:3379:3379 -v metcd-data:/data metcd:0.10.0
#
# packaging/docker.toml describes the settings for a cluster.
# The image contains all storage engines. `--build-arg FEATURES=` omits RocksDB and shortens the build.

ARG RUST=1.100
# `scripts/package --images` replaces this stage with the program of the other release files.
FROM rust:${RUST}-slim-bookworm AS build
ARG FEATURES="rocksdb"
RUN apt-get update \
    && case "$FEATURES" in *rocksdb*) more="clang libclang-dev" ;; *) more="" ;; esac \
    && apt-get install -y --no-install-recommends build-essential $more \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
RUN cargo build --profile dist --locked --features "$FEATURES" --bin metcd \
    && install -D --strip target/dist/metcd /out/metcd \
    && scripts/package.d/notices >/out/THIRD-PARTY-NOTICES

# Health checks, backup jobs and `kubectl exec` expect etcd's tools in its image.
FROM golang:1.27-bookworm AS etcd-tools
COPY tests/compat/go.mod tests/compat/go.sum tests/compat/etcd-tools /compat/
RUN CGO_ENABLED=0 /compat/etcd-tools /tools etcdctl etcdutl \
    && install -D -m 0644 "$(go env GOMODCACHE)"/go.etcd.io/etcd/etcdctl/v3@*/LICENSE /doc/copyright

# `docker build --target etcd` builds a replacement for etcd's image in a Kubernetes control plane. See docs/migration.md.
FROM debian:bookworm-slim AS etcd
# Backups to a bucket need the CA certificates.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /out/metcd /usr/local/bin/metcd
COPY --from=build /out/THIRD-PARTY-NOTICES /usr/share/doc/metcd/
COPY LICENSE /usr/share/doc/metcd/copyright
COPY --from=etcd-tools /tools/ /usr/local/bin/
COPY --from=etcd-tools /doc/ /usr/share/doc/etcd/
RUN ln -s metcd /usr/local/bin/etcd
# As in etcd's image, the default data directory is /var/lib/etcd/default.etcd.
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]

FROM debian:bookworm-slim AS metcd
LABEL org.opencontainers.image.title="metcd" \
      org.opencontainers.image.description="A replicated key-value server with etcd's guarantees and a plain HTTP API" \
      org.opencontainers.image.licenses="Apache-2.0"
# The pods of the Helm chart call the Kubernetes API with curl. Backups to S3 need the CA certificates.
RUN apt-get update \
    && apt-get install -y --no-install-recommends curl ca-certificates \
    && rm -rf /var/lib/apt/lists/*
RUN groupadd --system --gid 3379 metcd \
    && useradd --system --uid 3379 --gid 3379 --home-dir /data --shell /usr/sbin/nologin metcd \
    && install -d -o metcd -g metcd -m 0750 /data
COPY --from=build /out/metcd /usr/bin/metcd
COPY packaging/docker.toml /etc/metcd/metcd.toml
COPY --from=build /out/THIRD-PARTY-NOTICES /usr/share/doc/metcd/
COPY LICENSE /usr/share/doc/metcd/copyright
# A numeric ID lets an orchestrator verify that the user is not root.
USER 3379:3379
WORKDIR /data
VOLUME /data
EXPOSE 3379 3380
# This is a liveness check: a quorum loss must not restart all members. The address and the certificate come from the configuration.
HEALTHCHECK --interval=10s --timeout=3s --start-period=30s --retries=3 CMD ["metcd", "health", "--live", "--local", "--timeout", "2s"]
# SIGTERM starts a graceful shutdown, which takes at most 10 s.
STOPSIGNAL SIGTERM
# Arguments replace all of CMD, including --config.
ENV METCD_DEFAULT_CONFIG=/etc/metcd/metcd.toml
ENTRYPOINT ["metcd"]
CMD ["serve", "--config", "/etc/metcd/metcd.toml"]

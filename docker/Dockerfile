# Image of a Leveret node. Build with `make image` from the repository root.
# BUILD_IMAGE needs Rust 1.100, and all images must be based on the same Debian release.
ARG BUILD_IMAGE=rust:1.100-bookworm
ARG NODE_IMAGE=node:26-bookworm-slim
ARG BASE_IMAGE=debian:bookworm-slim
# The stage or image that has the three programs, ca-certificates.crt and optionally busybox in /out.
ARG BINARIES=compile

FROM ${NODE_IMAGE} AS node

FROM ${BUILD_IMAGE} AS compile
COPY --from=node /usr/local/bin /usr/local/bin
COPY --from=node /usr/local/lib/node_modules /usr/local/lib/node_modules
RUN apt-get update && apt-get install -y --no-install-recommends busybox-static ca-certificates g++ libclang-dev make \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY Cargo.toml Cargo.lock Makefile ./
COPY .cargo .cargo
COPY scripts scripts
COPY crates crates
COPY tests tests
COPY docs docs
COPY config config
COPY docker/helm docker/helm
COPY clippy.toml clippy-pure.toml ./
ENV CARGO_TARGET_DIR=/target
RUN make build && cd /target/release \
    && install -D --strip -t /out leveret leveretctl leveret-perf \
    && cp /etc/ssl/certs/ca-certificates.crt $(command -v busybox) /out

FROM ${BINARIES} AS binaries

# The load generator, which is the client in `make package-test SUITE=docker`.
FROM ${BASE_IMAGE} AS perf
COPY --from=binaries /out/leveret-perf /usr/local/bin/
RUN leveret-perf --help >/dev/null
USER nobody
ENTRYPOINT ["leveret-perf"]

FROM ${BASE_IMAGE}
COPY --from=binaries /out/ca-certificates.crt /etc/ssl/certs/
COPY --from=binaries /out/leveret /out/leveretctl /out/busybox* /usr/local/bin/
# Fails if BASE_IMAGE lacks a shared library that the programs need.
RUN leveret --version && leveretctl --version
COPY docker/docker-entrypoint.sh docker/rabbitmq-plugins /usr/local/bin/
COPY docker/10-defaults.conf /etc/rabbitmq/conf.d/
COPY config/leveret.toml /usr/share/doc/leveret/
# As in RabbitMQ's image, the user is rabbitmq, and the directories are writable by all so that the
# container can run as any user.
RUN groupadd --system --gid 999 rabbitmq \
    && useradd --system --uid 999 --gid 999 --home-dir /var/lib/rabbitmq rabbitmq \
    && install -d -o 999 -g 999 -m 1777 /var/lib/leveret /var/lib/rabbitmq /var/lib/rabbitmq/mnesia \
        /etc/rabbitmq /etc/rabbitmq/conf.d /var/log/rabbitmq \
    && chown 999:999 /etc/rabbitmq/conf.d/10-defaults.conf \
    && install -d /opt/rabbitmq/plugins && ln -s /usr/local/bin /opt/rabbitmq/sbin \
    && cd /usr/local/bin \
    && for name in rabbitmqctl rabbitmq-diagnostics rabbitmq-queues rabbitmq-upgrade rabbitmqadmin; do ln -s leveretctl $name; done \
    && ln -s docker-entrypoint.sh rabbitmq-server
# Health checks that were written for RabbitMQ's Alpine images use nc and wget. They come last in the
# path, so that packages of a derived image take precedence.
COPY docker/nc /opt/busybox/
RUN ln -s /usr/local/bin/busybox /opt/busybox/wget
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/busybox
ENV HOME=/var/lib/rabbitmq RABBITMQ_HOME=/opt/rabbitmq
# Read by the node and by leveretctl. /dev/shm is writable even if the root file system is not.
ENV LEVERET_CONTROL_SOCKET=/dev/shm/leveret.sock
# /var/lib/rabbitmq is not declared, so that the entry point can tell whether it was mounted.
VOLUME /var/lib/leveret
EXPOSE 5671 5672 15671 15672 15692 25672
# MQTT and STOMP, if they are enabled.
EXPOSE 1883 8883 15673 15674 15675 15676 61613 61614
HEALTHCHECK --interval=10s --timeout=10s --start-period=5m CMD ["leveretctl", "-q", "check_running"]
# SIGTERM closes connections cleanly and syncs the journal. The stop timeout must exceed shutdown_timeout.
STOPSIGNAL SIGTERM
ENTRYPOINT ["docker-entrypoint.sh"]

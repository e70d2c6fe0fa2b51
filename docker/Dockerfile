# Image of a Leveret node. Build with `make image` from the repository root.
# BUILD_IMAGE needs Rust 1.95, and both images must be based on the same Debian release.
# Without a container registry, `make image-base` builds them locally.
ARG BUILD_IMAGE=rust:1.95-bookworm
ARG BASE_IMAGE=debian:bookworm-slim

FROM ${BUILD_IMAGE} AS build
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates g++ libclang-dev make nodejs npm \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY Cargo.toml Cargo.lock Makefile ./
COPY .cargo .cargo
COPY crates crates
COPY tests tests
COPY clippy.toml clippy-pure.toml ./
ENV CARGO_TARGET_DIR=/target
RUN make build

FROM ${BASE_IMAGE}
RUN apt-get update && apt-get install -y --no-install-recommends libstdc++6 \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 999 --home-dir /var/lib/leveret --create-home leveret
COPY --from=build /target/release/leveret /target/release/leveretctl /target/release/leveret-perf /usr/local/bin/
COPY config/leveret.toml /usr/share/doc/leveret/leveret.toml
USER leveret
WORKDIR /var/lib/leveret
ENV LEVERET_DATA_DIR=/var/lib/leveret/data
VOLUME /var/lib/leveret
EXPOSE 5672 5671 15672 15692 25672
# SIGTERM closes connections cleanly and syncs the journal. The stop timeout must exceed shutdown_timeout.
STOPSIGNAL SIGTERM
ENTRYPOINT ["leveret"]

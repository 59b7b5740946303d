# Build from the repository root: docker build -f deploy/docker/Dockerfile -t slotkeeper:0.3.0 .

FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target,sharing=locked \
    cargo build --locked --release && install --strip target/release/slotkeeper /slotkeeper

FROM debian:bookworm-slim
LABEL org.opencontainers.image.title="slotkeeper" org.opencontainers.image.licenses="Apache-2.0"
# A new named volume inherits the owner of the directory on which it is mounted.
RUN groupadd --gid 10001 slotkeeper && \
    useradd --uid 10001 --gid 10001 --home-dir /var/lib/slotkeeper --shell /usr/sbin/nologin slotkeeper && \
    install -d -o 10001 -g 10001 /etc/slotkeeper /var/lib/slotkeeper
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /slotkeeper /usr/local/bin/slotkeeper
USER 10001:10001
EXPOSE 7373 7474
ENTRYPOINT ["slotkeeper"]
CMD ["--help"]

# The container image. With Docker alone, this compiles the checkout:
#   docker build --file Containerfile --tag minfs .
# scripts/image.sh runs only the second stage, with programs that are built already.
FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN scripts/setup.sh build && cargo build --release --locked
RUN MINFS_BIN_DIR=target/release scripts/image.sh --files /image

FROM scratch
COPY --from=build /image/system/ /
COPY --from=build --chown=10001:10001 /image/volume/ /
LABEL org.opencontainers.image.title="MinFS" \
      org.opencontainers.image.description="A distributed file system with an S3 gateway" \
      org.opencontainers.image.licenses="Apache-2.0"
ENV PATH=/usr/bin MINFS_DATA=/data MINFS_S3=:9000
# A number, so that Kubernetes can tell that it is not root.
USER 10001:10001
VOLUME /data
EXPOSE 9000 9443 13000
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["minfs", "ready"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["minfs"]
CMD ["server"]

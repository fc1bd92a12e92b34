# Runs a single MinFS server. Build the image as described in docs/guides/install.md, and then start the server with:
#   MINFS_ACCESS_KEY=… MINFS_SECRET_KEY=… docker compose --file ops/compose/compose.yaml up --wait
name: minfs

services:
  minfs:
    image: ${MINFS_IMAGE:-minfs:latest}
    environment:
      MINFS_ACCESS_KEY: ${MINFS_ACCESS_KEY:?choose the name of the key for S3}
      MINFS_SECRET_KEY: ${MINFS_SECRET_KEY:?choose the secret of the key for S3}
      MINFS_BUCKETS: ${MINFS_BUCKETS:-}
    # S3 and the console run without TLS, and are published only on localhost. Set MINFS_PUBLISH=9000 to let other
    # machines reach S3.
    ports: ["${MINFS_PUBLISH:-127.0.0.1:9000}:9000", "127.0.0.1:13000:13000"]
    volumes: [data:/data]
    restart: unless-stopped
    # Without this setting, Podman 4.3 kills the server immediately instead of letting it shut down.
    stop_grace_period: 15s
    read_only: true
    cap_drop: [ALL]
    security_opt: [no-new-privileges]

volumes:
  data:

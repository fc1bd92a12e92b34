# MinFS on one node. docs/guides/install.md says how to make the image.
#   MINFS_ACCESS_KEY=… MINFS_SECRET_KEY=… docker compose --file ops/compose/compose.yaml up --wait
name: minfs

services:
  minfs:
    image: ${MINFS_IMAGE:-minfs:latest}
    environment:
      MINFS_ACCESS_KEY: ${MINFS_ACCESS_KEY:?choose the name of the key for S3}
      MINFS_SECRET_KEY: ${MINFS_SECRET_KEY:?choose the secret of the key for S3}
      MINFS_BUCKETS: ${MINFS_BUCKETS:-}
    # S3 and the console have no TLS here. MINFS_PUBLISH=9000 opens S3 to other machines.
    ports: ["${MINFS_PUBLISH:-127.0.0.1:9000}:9000", "127.0.0.1:13000:13000"]
    volumes: [data:/data]
    restart: unless-stopped
    # Podman 4.3 kills at once without it.
    stop_grace_period: 15s
    read_only: true
    cap_drop: [ALL]
    security_opt: [no-new-privileges]

volumes:
  data:

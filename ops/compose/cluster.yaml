# Runs three MetaServers, four DataServers and an S3 gateway on one machine, so that you can try a cluster and see how
# it handles failures. Start it with:
#   MINFS_ACCESS_KEY=… MINFS_SECRET_KEY=… docker compose --file ops/compose/cluster.yaml up --wait
# The servers admit only the containers of this file. Everybody else, including the accounts of this machine, needs the
# S3 key.
name: minfs-cluster

# The containers get addresses from the upper half of the subnet, and only that half is trusted. This machine and other
# networks appear with the gateway's address. Set MINFS_SUBNET to other three numbers if the subnet is taken.
networks:
  default:
    ipam:
      config:
        - subnet: ${MINFS_SUBNET:-10.231.77}.0/24
          gateway: ${MINFS_SUBNET:-10.231.77}.1
          ip_range: &containers ${MINFS_SUBNET:-10.231.77}.128/25

x-server: &server
  image: ${MINFS_IMAGE:-minfs:latest}
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-health: &health { interval: 5s, timeout: 5s, start_period: 60s }

x-metaserver: &metaserver
  <<: *server
  environment: { MINFS_TRUSTED_NETWORKS: *containers }
  entrypoint: [metaserver, --config, /etc/minfs/config.yaml, --data-dir, /data, --bootstrap]
  healthcheck: { <<: *health, test: [CMD, minfs, ready, "12090"] }

x-dataserver: &dataserver
  <<: *server
  environment: { MINFS_TRUSTED_NETWORKS: *containers }
  entrypoint: [dataserver, --metaserver, "m1:9090,m2:9090,m3:9090", --data-dir, /data]
  healthcheck: { <<: *health, test: [CMD, minfs, ready, "11001"] }

services:
  m1:
    <<: *metaserver
    command: [--node-id, m1]
    volumes: ["m1:/data", &settings "./metaserver.yaml:/etc/minfs/config.yaml:ro,z"]
  m2:
    <<: *metaserver
    command: [--node-id, m2]
    volumes: ["m2:/data", *settings]
  m3:
    <<: *metaserver
    command: [--node-id, m3]
    volumes: ["m3:/data", *settings]

  ds1:
    <<: *dataserver
    command: [--advertise, "ds1:8001"]
    volumes: ["ds1:/data"]
  ds2:
    <<: *dataserver
    command: [--advertise, "ds2:8001"]
    volumes: ["ds2:/data"]
  ds3:
    <<: *dataserver
    command: [--advertise, "ds3:8001"]
    volumes: ["ds3:/data"]
  ds4:
    <<: *dataserver
    command: [--advertise, "ds4:8001"]
    volumes: ["ds4:/data"]

  s3:
    <<: *server
    command: [s3, --listen, "0.0.0.0:9000"]
    environment:
      MINFS_SERVER: m1:9090,m2:9090,m3:9090
      MINFS_ACCESS_KEY: ${MINFS_ACCESS_KEY:?choose the name of the key for S3}
      MINFS_SECRET_KEY: ${MINFS_SECRET_KEY:?choose the secret of the key for S3}
      MINFS_BUCKETS: ${MINFS_BUCKETS:-}
    # S3 runs without TLS, and is published only on localhost. Set MINFS_PUBLISH=9000 to let other machines reach it.
    ports: ["${MINFS_PUBLISH:-127.0.0.1:9000}:9000"]
    healthcheck: { <<: *health, test: [CMD, minfs, ready, "12000"] }
    depends_on:
      m1: &healthy { condition: service_healthy }
      m2: *healthy
      m3: *healthy
      ds1: *healthy
      ds2: *healthy
      ds3: *healthy
      ds4: *healthy

volumes:
  m1:
  m2:
  m3:
  ds1:
  ds2:
  ds3:
  ds4:

# A configuration of Prometheus for one MinFS cluster. Put your servers under `targets`. The monitoring port of a server is
# 3,000 above its port for clients. Prometheus itself listens on 9090, as a MetaServer does: on the same machine, start it
# with --web.listen-address=:9099.
#
# The alerts use the names of the jobs. For several clusters, give each one its own jobs and the label `cluster`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: minfs-metaserver
    static_configs:
      - targets: ["localhost:12090", "localhost:12091", "localhost:12092"]
        labels: { cluster: main }
  - job_name: minfs-dataserver
    static_configs:
      - targets: ["localhost:11001", "localhost:11002", "localhost:11003", "localhost:11004"]
        labels: { cluster: main }
  # Remove this job if the cluster has no S3 gateway.
  - job_name: minfs-s3
    static_configs:
      - targets: ["localhost:12000"]
        labels: { cluster: main }

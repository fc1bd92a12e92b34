# An example Prometheus configuration for one MinFS cluster. List your servers under `targets`. A server's monitoring
# port is its client port plus 3,000. Prometheus and a MetaServer both use port 9090 by default, so if they share a
# machine, start Prometheus with --web.listen-address=:9099.
#
# The alert rules refer to the job names below. To monitor several clusters, give each cluster its own jobs and its own
# value of the label `cluster`.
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

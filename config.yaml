# The configuration of a MetaServer. All MetaServers of a cluster can share this file.
#
# The values shown are the defaults. Only raft.peers is required. Write durations as 500ms, 1s or 2m, and sizes as a
# number of bytes or as 4M, 64GiB or 1.5TB. If a key is unknown or a value is invalid, the MetaServer refuses to start
# and names the key. A relative path starts at the working directory, "~/…" at the home directory, and "${config_dir}/…"
# at the directory of this file. `metaserver --check-config` prints the settings in effect.

# How the MetaServer serves the requests of clients and DataServers.
server:
  # The port for clients and DataServers. --port overrides this setting.
  grpc_port: 9090
  # The MetaServer answers every request within this time, with an error if necessary.
  request_timeout: 5s
  # The maximum number of concurrent requests. Further requests are refused immediately.
  max_in_flight: 4096
  # The maximum number of connections from clients and DataServers. Requests on further connections are refused
  # immediately.
  max_connections: 16384
  # The number of threads that serve connections, in addition to the MetaServer's main thread. `auto` means 0 on a
  # machine with fewer than 4 CPUs, and otherwise half the number of CPUs, up to 8. Use 0 for MetaServers that share a
  # machine.
  grpc_threads: auto

# How the MetaServer stores the metadata (also called the state) on its disk.
database:
  # The data directory. --data-dir overrides this setting. If several MetaServers have the same host in raft.peers, each
  # one uses <dir>/<id>. badger_dir is an alias of this key.
  dir: "./metadb"
  # The maximum size of the metadata. No disk space is reserved in advance.
  map_size: 1TiB
  # A MetaServer needs this much free disk space, plus the size of the metadata for its next Raft snapshot. With less
  # space it accepts no writes, but still serves reads. The other MetaServers then handle the writes, or the writes fail
  # with RESOURCE_EXHAUSTED. 0 turns the check off.
  min_free_space: 512MiB
  # Whether the MetaServer verifies all metadata and the newest Raft snapshot when it starts. Damaged metadata is
  # rebuilt. If the Raft snapshot is damaged, the MetaServer refuses to start.
  verify_at_start: true
  # Metadata up to this size is verified before the MetaServer serves requests, and so is metadata of any size after a
  # crash. Larger metadata is verified in the background. If that check finds damage, the MetaServer stops, and rebuilds
  # the metadata at its next start. To always verify before serving, use the value of map_size.
  verify_first_up_to: 256MiB
  # How often the MetaServers compare the hashes of their metadata. A MetaServer stops if its hash differs from the
  # majority's.
  compare_interval: 10s

# How blocks are replicated, and when a DataServer counts as failed.
cluster:
  # The number of replicas that each block of a new file gets.
  default_replication: 3
  # Writes are refused when fewer than this many DataServers are healthy. When enough are healthy, but fewer than
  # default_replication, a new block gets one replica on each of them, and gets its missing replicas once more
  # DataServers are available. The value cannot exceed default_replication. The default is 2, or 1 if
  # default_replication is 1.
  min_write_replicas: 2
  # A DataServer that sends no heartbeat for this long gets no new blocks.
  heartbeat_timeout: 15s
  # When a DataServer has sent no heartbeat for this long, its replicas count as lost, and are created again on other
  # DataServers.
  permanent_down_threshold: 60s
  # The maximum size of a file.
  max_file_size: 16TiB

# Optional service discovery: clients and DataServers can look up the addresses of the MetaServers in etcd.
etcd:
  # The addresses of etcd. An empty list turns discovery off.
  endpoints: ["localhost:2379"]
  # The time limit of one request to etcd.
  timeout: 5s
  # The etcd key prefix under which DataServers register. It must match the --etcd-prefix option of the DataServers.
  dataServer_key_prefix: "/dfs/dataServers/"

# How the MetaServers replicate the metadata among themselves.
raft:
  # The list of MetaServers; this setting is required. Each entry has an id, a raft_addr for the other MetaServers, and
  # a grpc_addr for clients. A MetaServer whose host is localhost or 127.x listens only on the loopback interface;
  # otherwise it listens on all interfaces. The list defines the members only when the cluster is first formed.
  # Afterwards a MetaServer takes its addresses from its own entry, and uses the other entries only to find the cluster.
  # To add or remove members, use `minfs node`.
  peers:
    - { id: "meta-9090", raft_addr: "localhost:10090", grpc_addr: "localhost:9090" }
    - { id: "meta-9091", raft_addr: "localhost:10091", grpc_addr: "localhost:9091" }
    - { id: "meta-9092", raft_addr: "localhost:10092", grpc_addr: "localhost:9092" }
  # The interval between the leader's heartbeats is a tenth of this time, or a tenth of election_timeout if that is
  # shorter.
  heartbeat_timeout: 1s
  # The followers elect a new leader when they have received no heartbeat for 65 to 80 % of this time. Values below
  # 200ms are treated as 200ms.
  election_timeout: 1s
  # How long a MetaServer with an empty data directory waits after its start before it forms a new cluster. If it is a
  # member of an existing cluster, that cluster contacts it during this time, even if `peers` lists no other member.
  bootstrap_wait: 3s
  # The minimum time between two Raft snapshots. It does not delay the first Raft snapshot after a start.
  snapshot_interval: 120s
  # A MetaServer takes a Raft snapshot when it has applied this many log entries since the previous one. If the metadata
  # is large, the MetaServer waits for more entries.
  snapshot_threshold: 8192

# The leader's background work: repair, rebalancing, erasure coding and garbage collection.
scheduler:
  # How often the leader checks the replicas that have changed. When a DataServer reports a lost replica, the repair
  # starts without waiting for the next check.
  fsck_interval: 30s
  # The time between two passes of garbage collection.
  gc_interval: 1m
  # The size of the blocks into which files are split. The Java SDK works only with 4 MiB.
  block_size: 4194304
  # The maximum number of full-size blocks that repairs copy at the same time. If the blocks are smaller, more of them
  # are copied.
  max_concurrent_repairs: 100
  # The maximum bytes per second that rebalancing moves to and from each DataServer. 0 turns rebalancing off.
  balance_rate: 16MiB
  # When erasure coding is on, a replicated block is converted to shards once it has reached this age.
  erasure_delay: 1m
  # The maximum bytes per second that each DataServer reads to convert replicas to shards, or shards back to replicas. 0
  # pauses the conversion.
  erasure_rate: 32MiB
  # A write that makes no progress for this long is abandoned.
  write_lease: 1h
  # How long an orphan is kept before it is deleted. An orphan is a block on a DataServer that the metadata does not
  # mention. The value must be longer than write_lease.
  orphan_grace: 2h
  # If more than this fraction of a DataServer's blocks are orphans, they are not deleted until an operator runs `minfs
  # fsck --allow-mass-delete`. 1 turns this protection off.
  mass_delete_share: 0.2

# The history lets you restore deleted and replaced files. See docs/guides/point-in-time.md.
history:
  # How long deleted and replaced files are kept. 0 turns the history off, so the blocks of deleted files are freed
  # immediately.
  keep: 7d
  # When less than this fraction of the DataServers' space is free, the largest history is deleted early.
  min_free: 0.15

# The leader can make backups on a schedule. See docs/guides/backup.md.
backup:
  # The backup location: a directory that is available on every MetaServer, or s3://bucket/path. An empty value turns
  # scheduled backups off.
  to: ""
  # The time between two backups.
  every: 6h
  # Backups older than this are deleted, unless another keep setting protects them. The newest backup is never deleted.
  keep: 7d
  # Keep this many of the newest backups, regardless of their age.
  keep_last: 0
  # Keep the newest backup of each day, for this many days.
  keep_daily: 0
  # Keep the newest backup of each week, for this many weeks.
  keep_weekly: 0
  # Keep the newest backup of each month, for this many months.
  keep_monthly: 0
  # If true, backups include the content of files. If false, they are metadata only, and cannot bring back a file whose
  # disks are lost.
  with_content: true
  # The maximum bytes of file content that a backup copies per second, such as 50MiB. 0 means no limit.
  bwlimit: 0
  # The file with the key that encrypts the backups. If the value is empty, backups are not encrypted.
  key_file: ""

# TLS and authentication. See docs/guides/security.md.
security:
  # Whether connections use TLS: `off`, `optional` (used if the other side supports it) or `required`. To secure a
  # running cluster, first set all servers to `optional`, and then to `required`.
  tls: "off"
  # The directory with the files that `minfs security` creates for this MetaServer: ca.pem, node.pem, node.key and
  # secrets.key. The files may also be in <dir>/<id>, so that all MetaServers can use the same value.
  dir: "./security"
  # The networks whose machines may read, change and delete everything without a certificate, for example
  # ["10.1.0.0/16"]. All servers must be in them. Without TLS, a new MetaServer needs this setting unless its addresses
  # are on loopback. Its own account and root are always admitted, and "127.0.0.0/8" admits the other accounts of its
  # machine. The setting has no effect if tls is `required`. --trusted-networks overrides it. Give the DataServers the
  # same networks with that option.
  trusted_networks: []
  # The networks from which old clients without TLS, such as the Java SDK, may connect, for example ["10.1.0.0/16"].
  # These clients use a separate port: the client port plus 2,000. Give the DataServers the same networks with
  # --legacy-networks.
  legacy_networks: []
  # Requests of old clients run with the rights of this user.
  legacy_user: "legacy"
  # The ids of the old DataServers that run in legacy_networks. An old DataServer serves its blocks to anybody, without
  # TLS.
  legacy_data_servers: []
  # This setting applies only to `minfs server` (see docs/guides/standalone.md). If false, every Unix account except
  # root and the server's owner needs a token. If true, anybody who can reach the server's ports may do everything. Old
  # clients that run under another account need true.
  open_to_all: false

# The server log and the audit log.
logging:
  # A log level, or directives such as info,minfs::raft=debug. RUST_LOG overrides this setting.
  level: "info"
  # A file that receives a copy of the log, for example "/var/log/minfs/metaServer.log". The log always goes to stderr
  # as well. SIGHUP reopens the file. MetaServers that share a machine insert -<id> before the file's extension.
  file: ""
  # The file for the audit log, for example "/var/log/minfs/audit.log". It receives one JSON line for each change, each
  # refused request and each operator command (see docs/guides/audit-log.md). SIGHUP reopens the file.
  record: ""
  # The maximum total size of the audit log. The log is rotated through ten files, and the oldest file is deleted. 0
  # means a single file without a size limit.
  record_keep: 1GiB

# Metrics and health checks. See docs/guides/monitoring.md.
monitoring:
  # The HTTP port for /metrics (Prometheus), /live and /ready. `auto` means the client port plus 3,000, such as 12090
  # for 9090. 0 turns the port off. --monitoring-port overrides this setting.
  port: auto
  # A request that takes at least this long is logged, together with what it waited for. 0 turns this logging off.
  slow_request: 1s

# The consistency of reads. With `linearizable`, a quorum confirms the leader before a read is answered; concurrent
# reads share one confirmation. With `lease`, the confirmation is skipped while the leader's lease is valid, which
# assumes that all clocks run at about the same speed. With `local`, a MetaServer answers from its own copy of the
# metadata, which may be stale.
reads: linearizable

# The configuration of a MetaServer. All nodes of a cluster share this file.
#
# It shows the default values. Only raft.peers is required. Write durations as 500ms, 1s or 2m, and sizes as a
# number of bytes or as 4M, 64GiB or 1.5TB. An unknown key or an impossible value stops the start; the message
# names the key. A relative path starts at the working directory, "~/…" at the home directory, and "${config_dir}/…" at the
# directory of this file. `metaserver --check-config` prints the settings in effect.

# Requests of clients and DataServers.
server:
  grpc_port: 9090            # the port for clients and DataServers; --port overrides it
  request_timeout: 5s        # every request is answered within this time
  max_in_flight: 4096        # concurrent requests; further ones are refused at once
  max_connections: 16384     # connections of clients and DataServers; requests on further ones are refused at once
  # Threads that serve these connections, in addition to the actors' thread. auto: 0 with fewer than 4 CPUs,
  # otherwise half of the CPUs, 8 at most. Use 0 for nodes that share a machine.
  grpc_threads: auto

# The state on the disk.
database:
  # The data directory. --data-dir overrides it. Peers on the same machine (the same host in raft.peers) use <dir>/<id>.
  # badger_dir is another name of this key.
  dir: "./metadb"
  map_size: 1TiB             # the largest size of the state; uses no disk space in advance
  # A node needs this free space plus the size of the state, for the next Raft snapshot. With less, it takes no
  # writes: other nodes take them, or they are refused with RESOURCE_EXHAUSTED. Reads continue. 0 turns the check off.
  min_free_space: 512MiB
  # Verify the whole state and the newest Raft snapshot at start. A damaged state is rebuilt. With a damaged Raft snapshot
  # the node refuses to start.
  verify_at_start: true
  # A state up to this size is verified before the node serves. After an unclean stop, any state is. A larger state is
  # verified while the node serves: damage stops the node, and its next start rebuilds the state. To verify every state
  # first, use the value of map_size.
  verify_first_up_to: 256MiB
  compare_interval: 10s      # how often nodes compare the hash of their state; one that differs from the majority stops

# The replication of blocks, and the health of DataServers.
cluster:
  default_replication: 3           # the replication factor of new files
  # With fewer healthy DataServers than default_replication, new blocks get one replica on each of them. The other
  # replicas follow when there are more DataServers. With fewer DataServers than this value, writes are refused. The
  # default is 2, or default_replication if that is smaller, which is also the largest value.
  min_write_replicas: 2
  heartbeat_timeout: 15s           # a DataServer that is silent for longer gets no new blocks
  permanent_down_threshold: 60s    # after this silence, its blocks are copied to other DataServers
  max_file_size: 16TiB             # the largest file

# Optional discovery: clients and DataServers can find the MetaServers in etcd.
etcd:
  endpoints: ["localhost:2379"]    # the addresses of etcd; an empty list turns discovery off
  timeout: 5s                      # the time limit of one request to etcd
  dataServer_key_prefix: "/dfs/dataServers/"    # where DataServers register; the same as their --etcd-prefix

# The replication between the MetaServers.
raft:
  # Required: the MetaServers, each with id, raft_addr (for other nodes) and grpc_addr (for clients). A node whose own host
  # is localhost or 127.x listens on the loopback interface only; any other node listens on all interfaces. The list forms
  # the first cluster. After that only a node's own entry counts, and the others help it to find the cluster: `minfs node`
  # adds and removes members.
  peers:
    - { id: "meta-9090", raft_addr: "localhost:10090", grpc_addr: "localhost:9090" }
    - { id: "meta-9091", raft_addr: "localhost:10091", grpc_addr: "localhost:9091" }
    - { id: "meta-9092", raft_addr: "localhost:10092", grpc_addr: "localhost:9092" }
  # The leader sends heartbeats at a tenth of this time, or of election_timeout if that is shorter.
  heartbeat_timeout: 1s
  # The election of a new leader begins 65 to 80 % of this time after the last heartbeat. Less than 200ms counts as 200ms.
  election_timeout: 1s
  # A node without data waits so long after its start before it forms a cluster. In this time an existing cluster that has
  # it as a member calls it, even if `peers` lists none of the others.
  bootstrap_wait: 3s
  snapshot_interval: 120s          # the least time between two Raft snapshots; the first one after a start does not wait
  snapshot_threshold: 8192         # a node makes a Raft snapshot when it has applied so many log entries since the last one; a large state waits for more

# Background work of the leader: repair, rebalancing and garbage collection.
scheduler:
  fsck_interval: 30s               # time between two checks of the replicas that have changed; the repair of a reported loss does not wait for it
  gc_interval: 1m                  # time between two passes of garbage collection
  block_size: 4194304              # the size of a block; the Java SDK works only with 4 MiB
  max_concurrent_repairs: 100      # full blocks that are copied at once; more if they are smaller
  balance_rate: 16MiB              # bytes per second that rebalancing moves to and from each DataServer; 0 turns it off
  erasure_delay: 1m                # a block with replicas is erasure-coded when it is so old
  erasure_rate: 32MiB              # bytes per second that each DataServer reads to code blocks or to replicate them again; 0 pauses that
  write_lease: 1h                  # a write without progress for this time is abandoned
  orphan_grace: 2h                 # how long an orphan (a block that the state does not know) is kept; longer than write_lease
  # If more than this share of a DataServer's blocks are orphans, they are not deleted until an operator runs
  # `minfs fsck --allow-mass-delete`. 1 turns this protection off.
  mass_delete_share: 0.2

# Point-in-time restore of deleted and replaced files: docs/guides/point-in-time.md.
history:
  keep: 7d                         # the retention time; 0 turns it off, and blocks of deleted files are freed at once
  min_free: 0.15                   # with a smaller share of the DataServers' space free, the oldest history expires early

# Scheduled backups, made by the leader: docs/guides/backup.md.
backup:
  to: ""                           # a directory (on all MetaServers) or s3://bucket/path; empty: no schedule
  every: 6h                        # time between two backups
  keep: 7d                         # older backups are deleted, but never the newest one
  keep_last: 0                     # so many of the newest backups stay, however old they are
  keep_daily: 0                    # the newest backup of so many days stays
  keep_weekly: 0                   # the newest backup of so many weeks stays
  keep_monthly: 0                  # the newest backup of so many months stays
  with_content: false              # true: backups hold the content of files; false: only the metadata
  bwlimit: 0                       # the most bytes of content in a second, such as 50MiB; 0: no limit
  key_file: ""                     # the file with the key that encrypts backups; empty: they are not encrypted

# TLS and authentication: docs/guides/security.md.
security:
  tls: "off"                 # off, optional (if the other end can do it) or required; a running cluster goes through optional
  # The files that `minfs security` makes for this node: ca.pem, node.pem, node.key and secrets.key. They may also be in
  # <dir>/<id>, so that all nodes can have the same directory.
  dir: "./security"
  # Old clients, such as the Java SDK, have no TLS. Those in these networks, for example ["10.1.0.0/16"], get a port
  # 2,000 above the port for clients. Give DataServers the same networks with --legacy-networks.
  legacy_networks: []
  legacy_user: "legacy"      # the user whose rights old clients have
  # The ids of old DataServers in these networks. They serve their blocks to everybody, without TLS.
  legacy_data_servers: []
  # Only for `minfs server` (docs/guides/standalone.md). false: other accounts than its owner and root need a token. true:
  # everybody who reaches its ports may do everything; old clients of other accounts need that.
  open_to_all: false

# The log and the audit log.
logging:
  level: "info"                    # a level, or directives such as info,minfs::raft=debug; RUST_LOG overrides it
  # The log always goes to stderr. This file, for example "/var/log/minfs/metaServer.log", gets the same lines. SIGHUP
  # reopens it. Peers on the same machine add -<id> before the extension.
  file: ""
  # The audit log, for example "/var/log/minfs/audit.log": one JSON line for each change, refusal and operator's command
  # (docs/guides/audit-log.md). SIGHUP reopens it.
  record: ""
  record_keep: 1GiB                # the size of the audit log, in ten files; the oldest is deleted. 0: one file without a limit

# Metrics and health checks: docs/guides/monitoring.md.
monitoring:
  # The HTTP port for /metrics (Prometheus), /live and /ready. auto: 3,000 above the port for clients, so 12090 for 9090.
  # 0 turns it off. --monitoring-port overrides it.
  port: auto
  slow_request: 1s           # a request that takes so long is logged with what it waited for; 0 turns this off

# The consistency of reads. linearizable: a quorum confirms the leader, once for all reads that wait. lease: no confirmation
# while the leader's lease lasts; this assumes clocks that run at about the same speed. local: a node answers with its own
# data, which may be stale.
reads: linearizable

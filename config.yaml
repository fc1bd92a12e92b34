# The configuration of a MetaServer. All nodes of a cluster share this file.
#
# It shows the default values. Only raft.peers is required. Write durations as 500ms, 1s or 2m, and sizes as a
# number of bytes or as 4MiB, 64GiB or 16TiB. An unknown key or an impossible value stops the start; the message
# names the key. A relative path starts at the working directory, and "${config_dir}/…" at the directory of this file.

server:
  grpc_port: 9090            # for clients and DataServers; --port overrides it
  request_timeout: 5s        # every request is answered within this time
  max_in_flight: 4096        # requests at the same time; further ones are refused at once
  max_connections: 16384     # of clients and DataServers; requests on further ones are refused at once
  # Threads that serve these connections, in addition to the actors' thread. auto: 0 with fewer than 4 processors,
  # otherwise half of the processors, 8 at most. Use 0 for nodes that share a machine.
  grpc_threads: auto

database:
  # The data are in <dir>/lmdb and <dir>/raft. --data-dir overrides it. Peers on the same machine (the same host below)
  # use <dir>/<id>. The key's old name is badger_dir.
  dir: "./metadb"
  map_size: 1TiB             # the largest size of the state; uses no disk space in advance
  # A node needs this free space plus the size of the state, for the next snapshot. With less, it takes no more
  # writes: other nodes take them, or they are refused with RESOURCE_EXHAUSTED. Reads continue. Writes continue when
  # there is space again. 0 turns the check off.
  min_free_space: 512MiB
  # Verify every record and the newest snapshot at start. A damaged state is rebuilt. With a damaged snapshot the node
  # refuses to start. This takes a quarter of a second for a million files in memory; otherwise the disk's speed counts.
  verify_at_start: true
  # A state up to this size (some two million files) is verified before the node serves. After an unclean stop, any state
  # is. A larger state is verified while the node serves: damage stops the node within seconds, and its next start
  # rebuilds the state. To verify every state first, use the value of map_size.
  verify_first_up_to: 256MiB
  compare_interval: 10s      # how often nodes compare the hash of their state; one that differs from the majority stops

cluster:
  default_replication: 3
  # With fewer healthy DataServers than default_replication, new blocks get one replica on each of them. The other
  # replicas follow when there are more DataServers. With fewer DataServers than this value, writes are refused. The
  # default is 2, or default_replication if that is smaller, which is also the largest value.
  min_write_replicas: 2
  heartbeat_timeout: 15s           # a DataServer that is silent for longer gets no new blocks
  permanent_down_threshold: 60s    # after this silence, its blocks are replaced on other DataServers
  max_file_size: 16TiB

etcd:
  endpoints: ["localhost:2379"]    # an empty list turns discovery off
  timeout: 5s
  dataServer_key_prefix: "/dfs/dataServers/"

raft:
  # Other nodes and clients connect to these addresses. A node whose own host is localhost or 127.x listens on the
  # loopback interface only; any other node listens on all interfaces. The list forms the first cluster. After that only a
  # node's own entry counts, and the others help it to find the cluster: `minfs node` adds and removes members.
  peers:
    - { id: "meta-9090", raft_addr: "localhost:10090", grpc_addr: "localhost:9090" }
    - { id: "meta-9091", raft_addr: "localhost:10091", grpc_addr: "localhost:9091" }
    - { id: "meta-9092", raft_addr: "localhost:10092", grpc_addr: "localhost:9092" }
  # With 1s and 1s, a leader sends heartbeats every 100 ms, and a dead leader is replaced in about 0.7 s. These times
  # are proportional to election_timeout.
  heartbeat_timeout: 1s
  election_timeout: 1s
  # A node without data waits so long after its start before it forms a cluster. In this time an existing cluster that has
  # it as a member calls it, also if `peers` lists none of the others.
  bootstrap_wait: 3s
  # A node makes a snapshot when it has applied this many log entries since the newest one, and at most one in this
  # interval. The first snapshot after a start does not wait for the interval.
  snapshot_interval: 120s
  snapshot_threshold: 8192

scheduler:
  fsck_interval: 30s               # time between two checks of all replicas; reported losses are repaired within seconds
  gc_interval: 1m                  # time between two searches for blocks that no file uses; they are deleted
  block_size: 4194304              # the SDK always cuts files into blocks of 4 MiB
  max_concurrent_repairs: 100      # full blocks that are copied at once; more if they are smaller
  balance_rate: 16MiB              # bytes per second to and from each DataServer, to fill them evenly; 0 turns it off
  write_lease: 1h                  # a write without progress for this time is abandoned
  orphan_grace: 2h                 # how long a block without a record is kept; must be longer than write_lease
  # If more than this share of a DataServer's blocks has no record, they are not deleted until an operator runs
  # `minfs fsck --allow-mass-delete`. 1 turns this protection off.
  mass_delete_share: 0.2

# Deleted and replaced files can be brought back.
history:
  keep: 7d                         # for so long; 0 turns it off, and blocks of deleted files are freed at once
  min_free: 0.15                   # with a smaller share of the DataServers' space free, the oldest goes first

# Backups of the MetaServers' state: the leader makes them. docs/guides/backup.md says what they bring back.
backup:
  to: ""                           # a directory (on all MetaServers) or s3://bucket/path; empty: no schedule
  every: 6h
  keep: 7d                         # older ones are deleted, but never the newest one

# Encryption, and who is who: docs/guides/security.md. Switch a running cluster over with "optional" first.
security:
  tls: "off"                 # off, optional (if the other end can do it) or required
  # The files that `minfs security` makes for this node: ca.pem, node.pem, node.key and secrets.key. They may also be in
  # <dir>/<id>, so that all nodes can have the same directory.
  dir: "./security"
  # Old clients, such as the Java SDK, know no encryption. Those in these networks, for example ["10.1.0.0/16"], have a port
  # 2,000 above the other one, as this user. Give DataServers the same networks with --legacy-networks.
  legacy_networks: []
  legacy_user: "legacy"
  # The ids of old DataServers in these networks. They serve their blocks to everybody, without encryption.
  legacy_data_servers: []
  # Only for `minfs server` (docs/guides/standalone.md). false: other accounts than its owner and root need a token. true: everybody
  # who reaches its ports may do everything, as old clients of other accounts need it.
  open_to_all: false

logging:
  level: "info"                    # or for example info,minfs::raft=debug; RUST_LOG overrides it
  # The log always goes to stderr, which systemd's journal or a container's runtime keeps. This file gets the same
  # lines. SIGHUP opens it again. Peers on the same machine add -<id> before the extension.
  file: ""                         # for example "/var/log/minfs/metaServer.log"
  # Every change, refusal and operator's command, one JSON document a line: who, from where, what, and with which outcome
  record: ""                       # for example "/var/log/minfs/record.log"; SIGHUP opens it again, too
  record_keep: 1GiB                # in ten files; the oldest one is deleted. 0: one file without a limit

monitoring:
  # The HTTP port for /metrics (Prometheus), /live and /ready. auto: 3,000 above the port for clients, so 12090 for 9090.
  # 0 turns it off. --monitoring-port overrides it.
  port: auto
  slow_request: 1s           # a request that takes so long is logged with what it waited for; 0 turns this off

# What a read waits for. linearizable: a majority confirms the leader. lease: nothing, while the leader's lease lasts; this
# assumes clocks that run at about the same speed. local: nothing; a node answers with its own data, which may be old.
reads: linearizable

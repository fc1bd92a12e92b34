# Settings for the MetaServers in cluster.yaml. For all available settings, see config.yaml in the repository's root.
raft:
  peers:
    - { id: m1, raft_addr: "m1:10090", grpc_addr: "m1:9090" }
    - { id: m2, raft_addr: "m2:10090", grpc_addr: "m2:9090" }
    - { id: m3, raft_addr: "m3:10090", grpc_addr: "m3:9090" }
etcd: { endpoints: [] }

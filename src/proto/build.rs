//! Generates the gRPC code from the `.proto` files beside it, and the list of the MetaServers' calls.

use std::fmt::Write;
use std::path::Path;

use prost::Message;
use prost_types::FileDescriptorSet;

/// The services that a MetaServer has for clients, DataServers and operators.
const SERVICES: [&str; 4] = [
    "dfs_project.MetaServerService",
    "minfs.v1.FileSystem",
    "minfs.admin.AdminService",
    "minfs.admin.Reports",
];

/// The types that are part of the client's view of a cluster, which can be serialized.
const IN_THE_VIEW: [&str; 9] = [
    "BlockProblem",
    "Encryption",
    "DataServerUpkeep",
    "FileCounts",
    "GetErasureCodingResponse",
    "CodingProgress",
    "Redundancy",
    "GetUpkeepResponse",
    "Role",
];
const SERIALIZE: &str = r#"#[derive(serde::Serialize)] #[serde(rename_all = "snake_case")]"#;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    // The legacy protocol specifies the status for a request that cannot be decoded, so it needs a custom codec. The
    // newer services use that codec, too.
    tonic_prost_build::configure()
        .codec_path("crate::transport::codec::ContractCodec")
        .file_descriptor_set_path(out.join("contract.bin"))
        // Use the hand-written `HeartbeatRequest`, which keeps its list of block ids encoded.
        .extern_path(
            ".dfs_project.HeartbeatRequest",
            "crate::data::heartbeat::HeartbeatRequest",
        )
        // Avoid copies of block data: share the bytes.
        .bytes(".dfs_project.WriteBlockRequest")
        .bytes(".dfs_project.ReadBlockResponse")
        // Share the bytes of tickets, too, because DataServers pass them on.
        .bytes(".dfs_project.BlockLocations.ticket")
        .bytes(".dfs_project.Command.ticket")
        .bytes(".dfs_project.WriteBlockMetadata.ticket")
        .bytes(".dfs_project.ReadBlockRequest.ticket")
        .bytes(".dfs_project.DeleteBlockRequest.ticket")
        .bytes(".dfs_project.CopyBlockRequest.ticket")
        .compile_protos(&["metaserver.proto", "dataserver.proto"], &["."])?;
    IN_THE_VIEW
        .iter()
        .fold(tonic_prost_build::configure(), |builder, name| {
            builder.type_attribute(format!(".minfs.admin.{name}"), SERIALIZE)
        })
        .field_attribute("BlockProblem.block_id", r#"#[serde(rename = "block")]"#)
        .codec_path("crate::transport::codec::ContractCodec")
        .file_descriptor_set_path(out.join("ours.bin"))
        // The encoding must be the same on every node, so maps are sorted by key.
        .btree_map(".minfs.raft.Membership")
        .btree_map(".minfs.v1")
        .btree_map(".minfs.raft.PersonRecord")
        .btree_map(".minfs.admin.Claims")
        .btree_map(".minfs.admin.S3Actions")
        .btree_map(".minfs.admin.User")
        .btree_map(".minfs.admin.SignOnRule")
        .boxed(".minfs.raft.Command.op.record_token")
        // `Reason` is non-exhaustive because later releases may add reasons.
        .enum_attribute(".minfs.v1.Reason", "#[non_exhaustive]")
        .bytes(".minfs.v1.Block.ticket")
        .bytes(".minfs.v1.Block.content")
        .bytes(".minfs.v1.Put.content")
        .bytes(".minfs.v1.WriteRange.content")
        // Avoid copies of log entries and snapshot chunks: share the bytes.
        .bytes(".minfs.raft.Entry")
        .bytes(".minfs.raft.SnapshotChunk")
        .bytes(".minfs.admin.ReadStateResponse")
        .bytes(".minfs.blocks")
        .compile_protos(
            &["minfs.proto", "admin.proto", "raft.proto", "blocks.proto"],
            &["."],
        )?;
    list_calls(&out)?;
    Ok(())
}

/// Generates the enum `Rpc`, with a variant for every call of [`SERVICES`]. Code that matches on it then fails to
/// compile until it handles a newly added call.
fn list_calls(out: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let mut calls = Vec::new();
    for file in ["contract.bin", "ours.bin"] {
        let described = FileDescriptorSet::decode(std::fs::read(out.join(file))?.as_slice())?;
        for file in &described.file {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                if SERVICES.contains(&name.as_str()) {
                    let methods = service.method.iter().map(|method| method.name().to_owned());
                    calls.extend(methods.map(|method| (format!("/{name}/{method}"), method)));
                }
            }
        }
    }
    let count = calls.len();
    let mut code = String::from(
        "/// A call of a MetaServer's port for clients, DataServers and operators.\n\
         #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]\npub enum Rpc {\n",
    );
    for (path, call) in &calls {
        writeln!(code, "    /// `{path}`\n    {call},")?;
    }
    writeln!(
        code,
        "}}\n\nimpl Rpc {{\n    /// All calls.\n    pub const ALL: [Rpc; {count}] = ["
    )?;
    for (_, call) in &calls {
        writeln!(code, "        Rpc::{call},")?;
    }
    code.push_str("    ];\n\n    /// The call with this HTTP path.\n    pub fn at(path: &str) -> Option<Rpc> {\n        Some(match path {\n");
    for (path, call) in &calls {
        writeln!(code, "            \"{path}\" => Rpc::{call},")?;
    }
    code.push_str("            _ => return None,\n        })\n    }\n\n");
    code.push_str("    /// The HTTP path of this call.\n    pub fn path(self) -> &'static str {\n        match self {\n");
    for (path, call) in &calls {
        writeln!(code, "            Rpc::{call} => \"{path}\",")?;
    }
    code.push_str("        }\n    }\n}\n");
    std::fs::write(out.join("calls.rs"), code)?;
    Ok(())
}

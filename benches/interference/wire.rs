//! A heartbeat that is encoded once and sent many times.
//!
//! The servers that are measured share this machine. Encoding 10,000 block ids for every heartbeat of a thousand
//! DataServers would take processor time from them. The bytes are the same as those of a real DataServer.

use bytes::{BufMut, Bytes};
use minfs_proto::dfs::{HeartbeatRequest, HeartbeatResponse};
use prost::Message;
use tonic::client::Grpc;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstDecoder;

/// The connection of one DataServer.
#[derive(Clone)]
pub struct Line(Grpc<Channel>);

impl Line {
    pub fn new(channel: Channel) -> Line {
        Line(Grpc::new(channel))
    }

    /// Sends a heartbeat. Returns the number of commands in the answer.
    pub async fn beat(&mut self, beat: Bytes) -> Result<usize, Status> {
        let gone = |error: tonic::transport::Error| Status::unavailable(error.to_string());
        self.0.ready().await.map_err(gone)?;
        let path = PathAndQuery::from_static("/dfs_project.MetaServerService/Heartbeat");
        let answer = self.0.unary(Request::new(beat), path, Encoded).await?;
        Ok(answer.into_inner().commands.len())
    }
}

/// Encodes a heartbeat for [`Line::beat`].
pub fn encoded(beat: &HeartbeatRequest) -> Bytes {
    beat.encode_to_vec().into()
}

/// A codec for requests that are already encoded.
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = HeartbeatResponse;
    type Encoder = Encoded;
    type Decoder = ProstDecoder<HeartbeatResponse>;

    fn encoder(&mut self) -> Encoded {
        Encoded
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::default())
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(item);
        Ok(())
    }
}

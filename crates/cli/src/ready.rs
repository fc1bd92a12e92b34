//! `ready`: a health check that needs no other program.

use std::io;
use std::time::Duration;

use clap::Args;
use minfs_daemon::addresses::{self, Typed, parse_listen, parse_server};
use minfs_daemon::monitoring::PORT_OFFSET;
use minfs_proto::address::HostPort;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::connection::variable;
use super::output::{Output, printable};
use super::{Exit, Failure};

/// The time limit of a request.
pub(super) const WITHIN: Duration = Duration::from_secs(5);

/// The arguments of `ready`.
#[derive(Debug, Args)]
pub(super) struct Ready {
    /// The monitoring port, such as 12090 or m1:12090 [default: that of `minfs server`, 3,000 above the port in MINFS_S3]
    address: Option<String>,
}

impl Ready {
    pub(super) async fn run(&self, out: &mut Output, limit: Option<Duration>) -> Result<Exit, Failure> {
        let address = self.address().map_err(Failure::Usage)?;
        let why = match get(&address, &address, "/ready", "", limit.unwrap_or(WITHIN)).await {
            Ok((200, _)) => None,
            Ok((503, why)) => Some(why.trim().trim_start_matches("not ready: ").to_owned()),
            Ok((status, _)) => Some(format!(
                "this is no monitoring port: it answers with status {status}"
            )),
            Err(error) => Some(error.to_string()),
        };
        match (out.json(), &why) {
            (true, _) => out.document(&json!({"address": address, "ready": why.is_none(), "why": why})),
            (false, None) => out.summary(format!("{address} is ready")),
            (false, Some(why)) => out.line(printable(&format!("{address} is not ready: {why}"))),
        }
        Ok(why.map_or(Exit::Ok, |_| Exit::Differences))
    }

    fn address(&self) -> Result<String, String> {
        if let Some(typed) = &self.address {
            return parse_server(
                typed.strip_suffix("/ready").unwrap_or(typed),
                addresses::S3 + PORT_OFFSET,
            );
        }
        let s3 = variable("MINFS_S3").unwrap_or_else(|| "localhost".to_owned());
        let port = Typed::parse(&s3)?
            .port
            .unwrap_or(addresses::S3)
            .saturating_add(PORT_OFFSET);
        let listen = parse_listen(&s3, addresses::S3)?;
        let reachable = HostPort::split(&listen).filter(|address| !address.is_unspecified());
        Ok(format!(
            "{}:{port}",
            reachable.map_or("127.0.0.1", |address| address.host)
        ))
    }
}

/// The status and the beginning of the answer to a GET without TLS. Each of the `headers` ends with CRLF.
pub(super) async fn get(
    address: &str,
    host: &str,
    target: &str,
    headers: &str,
    limit: Duration,
) -> io::Result<(u16, String)> {
    let asked = async {
        let mut socket = TcpStream::connect(address).await?;
        // HTTP/1.0 has no chunks, and closes the connection.
        let request = format!("GET {target} HTTP/1.0\r\nHost: {host}\r\n{headers}\r\n");
        socket.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        socket.take(4 << 10).read_to_end(&mut answer).await?;
        let answer = String::from_utf8_lossy(&answer);
        let status = answer
            .strip_prefix("HTTP/1.")
            .and_then(|rest| rest.get(2..5)?.parse().ok());
        let status = status.ok_or_else(|| io::Error::other("it does not answer in HTTP"))?;
        Ok((
            status,
            answer.split_once("\r\n\r\n").unwrap_or_default().1.to_owned(),
        ))
    };
    tokio::time::timeout(limit, asked).await?
}

//! A minimal HTTP client for reading a server's monitoring pages and the API of Prometheus.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Fetches a page, and returns its status code and body. Returns `None` if the server cannot be reached.
pub async fn get(addr: &str, path: &str) -> Option<(u16, String)> {
    send("GET", addr, path).await
}

/// Sends a request without a body, and returns what [`get`] returns.
pub async fn send(method: &str, addr: &str, path: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(addr).await.ok()?;
    // With HTTP/1.0 the body has no chunks, and the server closes the connection behind it.
    let request = format!("{method} {path} HTTP/1.0\r\nHost: {addr}\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.to_owned()))
}

/// Reads one metric from the server at `addr`. `name` must include the labels, exactly as the server prints them.
pub async fn metric(addr: &str, name: &str) -> Option<f64> {
    let (status, text) = get(addr, "/metrics").await?;
    assert_eq!(status, 200, "{text}");
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    Some(value.parse().unwrap())
}

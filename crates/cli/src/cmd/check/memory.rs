//! Reads the server's memory usage from its metrics.

use std::time::Duration;

use stentor_client::raw::Client;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::session::Session;

const MAX_METRICS_BYTES: usize = 16 << 20;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the resident memory in bytes of the server that `client` is connected to.
pub(super) async fn resident_bytes(session: &Session, client: &Client) -> Result<u64, String> {
    let metrics = if session.uses_tls() {
        let client = client
            .clone()
            .with_message_limits(MAX_METRICS_BYTES, MAX_METRICS_BYTES);
        client.metrics().await.map_err(|error| error.to_string())?
    } else {
        fetch_with_http1(client.endpoint().authority())
            .await?
            .into()
    };

    parse_resident_bytes(&String::from_utf8_lossy(&metrics))
        .ok_or_else(|| "the server has no such metric".to_owned())
}

/// Fetches the metrics over HTTP/1. On a port without TLS, etcd treats every HTTP/2 connection as gRPC.
async fn fetch_with_http1(authority: &str) -> Result<Vec<u8>, String> {
    let fetch = async {
        let mut stream = TcpStream::connect(authority).await?;
        let request =
            format!("GET /metrics HTTP/1.0\r\nHost: {authority}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;

        let mut response = Vec::new();
        stream
            .take(MAX_METRICS_BYTES as u64)
            .read_to_end(&mut response)
            .await?;
        std::io::Result::Ok(response)
    };

    let response = tokio::time::timeout(TIMEOUT, fetch)
        .await
        .map_err(|_| "timed out")?;
    response.map_err(|error| error.to_string())
}

fn parse_resident_bytes(metrics: &str) -> Option<u64> {
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("process_resident_memory_bytes "))?;
    let value: f64 = value.trim().parse().ok()?;
    (value >= 0.0).then_some(value as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_is_read_in_both_notations() {
        assert_eq!(
            parse_resident_bytes("# TYPE x\nprocess_resident_memory_bytes 2.5e+07\n"),
            Some(25_000_000)
        );
        assert_eq!(
            parse_resident_bytes("process_resident_memory_bytes 123\r\n"),
            Some(123)
        );
        assert_eq!(
            parse_resident_bytes("process_resident_memory_bytes_total 1\n"),
            None
        );
    }
}

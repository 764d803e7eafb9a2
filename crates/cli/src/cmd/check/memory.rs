//! Reads the server's memory usage from its metrics.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const LIMIT: u64 = 16 << 20;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the resident memory in bytes of the server at `authority`.
pub(super) async fn resident_bytes(authority: &str) -> Result<u64, String> {
    let fetch = async {
        let mut stream = TcpStream::connect(authority).await?;
        let request = format!("GET /metrics HTTP/1.0\r\nHost: {authority}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        stream.take(LIMIT).read_to_end(&mut response).await?;
        std::io::Result::Ok(response)
    };
    let response = tokio::time::timeout(TIMEOUT, fetch).await.map_err(|_| "timed out")?;
    let response = response.map_err(|e| e.to_string())?;
    find(&String::from_utf8_lossy(&response)).ok_or_else(|| "the server has no such metric".to_owned())
}

fn find(metrics: &str) -> Option<u64> {
    let value = metrics.lines().find_map(|l| l.strip_prefix("process_resident_memory_bytes "))?;
    let value: f64 = value.trim().parse().ok()?;
    (value >= 0.0).then_some(value as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolution_accepts_both_flag_notations() {
        assert_eq!(find("# TYPE x\nprocess_resident_memory_bytes 2.5e+07\n"), Some(25_000_000));
        assert_eq!(find("process_resident_memory_bytes 123\r\n"), Some(123));
        assert_eq!(find("process_resident_memory_bytes_total 1\n"), None);
    }
}

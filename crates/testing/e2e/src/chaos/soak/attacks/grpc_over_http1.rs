//! Sends delete requests as gRPC over HTTP/1.1, like a web page that uses DNS rebinding. The server must refuse them.

use std::time::Duration;

use anyhow::{Result, ensure};
use prost::Message as _;
use stentor_proto::etcdserverpb::DeleteRangeRequest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::raw::frame_header;
use super::{Done, Target, Targets};

/// Interval between two requests per member.
const INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn run(targets: Targets) -> Result<()> {
    let attack = |target: Target, done: Done| async move {
        loop {
            if let Ok(Ok(answer)) = timeout(TIMEOUT, send_delete(&target)).await {
                done.one();
                let status = answer.lines().next().unwrap_or_default();
                ensure!(!is_accepted(&answer), "the server accepts gRPC over HTTP/1.1: {status}");
            }
            sleep(INTERVAL).await;
        }
    };
    targets.attack_all(1, attack).await
}

async fn send_delete(target: &Target) -> Result<String> {
    // The key doesn't exist, so an accepted request does no damage.
    let delete = DeleteRangeRequest { key: "none".into(), ..DeleteRangeRequest::default() }.encode_to_vec();
    let head = format!(
        "POST /etcdserverpb.KV/DeleteRange HTTP/1.1\r\nhost: rebound.example\r\norigin: http://rebound.example\r\n\
         content-type: application/grpc\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        delete.len() + 5
    );
    let mut connection = TcpStream::connect(target.address()?).await?;
    connection.write_all(&[head.as_bytes(), &frame_header(delete.len()), &delete].concat()).await?;
    let mut answer = Vec::new();
    connection.read_to_end(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// Returns whether the response has HTTP status 200 and no gRPC error.
fn is_accepted(answer: &str) -> bool {
    let refusal = |line: &str| line.strip_prefix("grpc-status:").is_some_and(|status| status.trim() != "0");
    answer.starts_with("HTTP/1.1 200") && !answer.lines().any(refusal)
}

#[cfg(test)]
mod tests {
    use super::is_accepted;

    #[test]
    fn refusals_are_distinguished_from_answers() {
        assert!(is_accepted("HTTP/1.1 200 OK\r\ncontent-type: application/grpc\r\n\r\n"));
        assert!(is_accepted("HTTP/1.1 200 OK\r\ngrpc-status: 0\r\n\r\n"));
        assert!(!is_accepted("HTTP/1.1 200 OK\r\ngrpc-status: 12\r\n\r\n"));
        assert!(!is_accepted("HTTP/1.1 505 HTTP Version Not Supported\r\n\r\n"));
    }
}

//! Compares the CPU time that a server needs for puts and gets through JSON and through gRPC. Linux only.
//!
//! ```console
//! $ stentor --data-dir /tmp/cost & cargo run --release -p stentor-gateway --example json_cost -- $! 127.0.0.1:2379 20000
//! ```

use std::error::Error;
use std::time::Duration;

use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

/// Number of connections, each of which sends one call at a time.
const CONNECTIONS: usize = 8;

const KEY: &str = "benchmark/key/0001";
const VALUE: [u8; 256] = [b'v'; 256];

/// Length of a clock tick in the files below /proc.
const TICK: Duration = Duration::from_millis(10);

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Clone, Copy, Debug)]
enum Call {
    Put,
    Get,
}

/// Returns the CPU time that a process has used.
fn cpu_time(pid: &str) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name of the process may contain spaces, and ends with a parenthesis.
    let fields: Vec<_> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks = |index: usize| fields.get(index).and_then(|field| field.parse::<u32>().ok()).ok_or("no such process");
    Ok(TICK * (ticks(11)? + ticks(12)?))
}

async fn by_grpc(address: String, call: Call, calls: usize) -> Result<()> {
    let mut client = KvClient::new(Endpoint::from_shared(format!("http://{address}"))?.connect().await?);
    for _ in 0..calls {
        match call {
            Call::Put => {
                let put = PutRequest { key: KEY.into(), value: VALUE.to_vec().into(), ..PutRequest::default() };
                client.put(put).await?;
            }
            Call::Get => {
                client.range(RangeRequest { key: KEY.into(), ..RangeRequest::default() }).await?;
            }
        }
    }
    Ok(())
}

async fn by_json(address: String, call: Call, calls: usize) -> Result<()> {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    let (key, value) = (STANDARD.encode(KEY), STANDARD.encode(VALUE));
    let (path, body) = match call {
        Call::Put => ("put", format!(r#"{{"key":"{key}","value":"{value}"}}"#)),
        Call::Get => ("range", format!(r#"{{"key":"{key}"}}"#)),
    };
    let length = body.len();
    let request = format!("POST /v3/kv/{path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}");
    let mut connection = TcpStream::connect(&address).await?;
    connection.set_nodelay(true)?;
    let mut answer = vec![0; 4096];
    for _ in 0..calls {
        connection.write_all(request.as_bytes()).await?;
        // Small answers arrive in one piece.
        let read = connection.read(&mut answer).await?;
        if !answer.starts_with(b"HTTP/1.1 200") || !answer[..read].ends_with(b"}") {
            return Err(String::from_utf8_lossy(&answer[..read]).into());
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut args = std::env::args().skip(1);
    let (Some(pid), Some(address), Some(calls)) = (args.next(), args.next(), args.next()) else {
        return Err("usage: json_cost PID ADDRESS CALLS".into());
    };
    let calls: usize = calls.parse()?;
    for call in [Call::Put, Call::Get] {
        let mut costs = Vec::new();
        for is_json in [false, true, false, true] {
            let before = cpu_time(&pid)?;
            let clients = (0..CONNECTIONS).map(|_| {
                let (address, calls) = (address.clone(), calls / CONNECTIONS);
                tokio::spawn(async move {
                    if is_json { by_json(address, call, calls).await } else { by_grpc(address, call, calls).await }
                })
            });
            for client in futures::future::join_all(clients).await {
                client??;
            }
            costs.push((cpu_time(&pid)? - before).as_secs_f64() * 1e6 / calls as f64);
        }
        // The first round warms up.
        let (grpc, json) = (costs[2], costs[3]);
        println!("{call:?}: {grpc:.1} µs by gRPC, {json:.1} µs by JSON, {:.2} times as much", json / grpc);
    }
    Ok(())
}

//! Clients with unusual requests that etcd accepts: an invalid `:authority`, and compressed messages.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use stentor_harness::process::Server;
use stentor_harness::programs::{self, third_party_or_skip};

/// Program that uses gRPC's Python library. Arguments: target, authority (may be empty), size of the value in bytes.
const PYTHON: &str = r#"
import sys, grpc

target, authority, size = sys.argv[1], sys.argv[2], int(sys.argv[3])
options = [("grpc.default_authority", authority)] if authority else []
channel = grpc.insecure_channel(target, options)

def length(n):
    return bytes([n]) if n < 0x80 else bytes([n & 0x7f | 0x80]) + length(n >> 7)

def call(method, request):
    rpc = channel.unary_unary("/etcdserverpb.KV/" + method)
    return rpc(request, timeout=60, compression=grpc.Compression.Gzip)

value = b"v" * size
call("Put", b"\x0a\x01k\x12" + length(size) + value)
assert value in call("Range", b"\x0a\x01k")
print("ok")
"#;

fn run(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs [`PYTHON`] with the library in the directory `grpcio`.
fn run_python(grpcio: &Path, target: &str, authority: &str, size: usize) -> Result<String> {
    let mut python = Command::new("python3");
    python.args(["-c", PYTHON, target, authority, &size.to_string()]);
    run(python.env("PYTHONPATH", grpcio))
}

#[test]
fn a_program_with_the_go_client_3_5_0_works() -> Result<()> {
    let Some(client) = third_party_or_skip("STENTOR_TEST_GO_CLIENT_35") else {
        return Ok(());
    };
    let server = Server::start(programs::stentor(), &[])?;
    // Test one and two endpoints, with and without a scheme.
    let endpoint = server.endpoint();
    let bare = endpoint.trim_start_matches("http://");
    for endpoints in [vec![&endpoint[..]], vec![bare], vec![&endpoint, bare]] {
        assert_eq!(
            run(Command::new(&client).args(&endpoints))?,
            "got hello\nsaw hello\n",
            "{endpoints:?}"
        );
    }
    Ok(())
}

#[test]
fn python_clients_with_several_addresses_or_a_socket_work_and_may_compress() -> Result<()> {
    let Some(grpcio) = third_party_or_skip("STENTOR_TEST_GRPCIO") else {
        return Ok(());
    };
    let server = Server::start(programs::stentor(), &[])?;
    let address = server.address();

    let several = format!("ipv4:{address},{address}");
    let socket = "%2Frun%2Fetcd.sock";
    assert_eq!(run_python(&grpcio, &several, "", 100)?, "ok\n");
    assert_eq!(run_python(&grpcio, &address, socket, 100)?, "ok\n");
    assert_eq!(run_python(&grpcio, &address, "", 1_000_000)?, "ok\n");

    // The compressed message is below the size limit, but the limit applies to the decompressed one.
    let refused = run_python(&grpcio, &address, "", 5_000_000)
        .err()
        .context("not refused")?
        .to_string();
    ensure!(refused.contains("RESOURCE_EXHAUSTED"), "{refused}");
    Ok(())
}

//! What the server's defaults look like to an operator: on a terminal, and in the doctor's report.

use std::fs;

use stentor_harness::process::Server;
use stentor_harness::programs;

use crate::harness::{Tool, read_until, terminal};

#[test]
fn only_a_terminal_gets_logs_as_text_unless_a_format_is_chosen() {
    const JSON: &str = r#""msg":"starting""#;
    const TEXT: &str = "\tstarting\t";

    for (flags, on_terminal, in_pipe) in [
        (&[][..], TEXT, JSON),
        (&["--log-format=json"], JSON, JSON),
        (&["--log-format=console"], TEXT, TEXT),
    ] {
        // The data directory is a file, so the server logs a few lines and exits.
        let server = Server::new(programs::stentor(), flags).unwrap();
        fs::write(server.data_dir(), "").unwrap();

        let (terminal, other_end) = terminal();
        let mut command = server.command();
        command.arg("--log-outputs=stderr,stdout");
        let output = command.stderr(other_end()).output().unwrap();

        let shown = read_until(&terminal, "server failed");
        assert!(shown.contains(on_terminal), "{flags:?}: {shown}");
        let piped = String::from_utf8(output.stdout).unwrap();
        assert!(piped.contains(in_pipe), "{flags:?}: {piped}");
    }
}

#[test]
fn the_doctor_finds_that_the_packaged_configuration_compacts() {
    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../deploy/systemd/stentor.yml"
    );
    let mut server = Server::new(programs::stentor(), &["--config-file", file]).unwrap();
    for (name, value) in [
        ("STENTOR_DATA_DIR", server.data_dir().display().to_string()),
        ("STENTOR_LISTEN_CLIENT_URLS", server.endpoint()),
        ("STENTOR_ADVERTISE_CLIENT_URLS", server.endpoint()),
        ("STENTOR_LISTEN_PEER_URLS", "http://127.0.0.1:0".to_owned()),
    ] {
        server.set_variable(name, Some(&value));
    }
    server.restart().unwrap();

    let report = Tool::ours().run(&server.address(), &["doctor"], "");
    assert!(report.out.contains("compacted automatically"), "{report:?}");
}

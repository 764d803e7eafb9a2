//! Uses unmodified etcdctl and stentorctl with TLS and client certificates.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use stentor_harness::ca::Authority;
use stentor_harness::ca::unusual::{self, AcceptedBy, Case};
use stentor_harness::process::{Running, Server};
use stentor_harness::programs::{self, Release};
use tempfile::TempDir;

use super::tool::{CtlRunner, all_tools};

/// Limits retries of connection attempts to a few seconds.
const SHORT_TIMEOUTS: [&str; 2] = ["--command-timeout=3s", "--dial-timeout=2s"];

/// Returns a flag whose value is a file in `directory`.
fn file_flag(directory: &Path, flag: &str, name: &str) -> String {
    format!("--{flag}={}", directory.join(name).display())
}

fn tool(binary: &Path, server: &Server, flags: &[String]) -> CtlRunner {
    CtlRunner::new(binary, &server.endpoint()).with_flags(flags)
}

/// Returns a tool's flags for the trusted authority and the client certificate.
fn flags(directory: &Path, authority: &str, shown: Option<&str>) -> Vec<String> {
    let mut flags = vec![file_flag(directory, "cacert", &format!("{authority}.crt"))];
    if let Some(shown) = shown {
        flags.extend([
            file_flag(directory, "cert", &format!("{shown}.crt")),
            file_flag(directory, "key", &format!("{shown}.key")),
        ]);
    }
    flags
}

#[test]
fn servers_and_clients_verify_certificates() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let directory = folder.path();
    let (ours, theirs) = (Authority::new(), Authority::new());
    ours.write(directory, "ours");
    theirs.write(directory, "theirs");
    for (authority, name) in [(&ours, "server"), (&ours, "client"), (&theirs, "stranger")] {
        authority.sign(name, &["127.0.0.1"]).write(directory, name);
    }

    let server_flags = [
        file_flag(directory, "cert-file", "server.crt"),
        file_flag(directory, "key-file", "server.key"),
        file_flag(directory, "trusted-ca-file", "ours.crt"),
    ];

    for binary in all_tools() {
        let [certificate, key, trusted] = &server_flags;
        let server = Server::start_with(
            programs::stentor(),
            &[certificate, key, trusted, "--client-cert-auth"],
            |server| server.https = true,
        )?;

        let known = tool(&binary, &server, &flags(directory, "ours", Some("client")));
        known.prints(&["put", "a", "1"], "OK\n")?;
        known.prints(&["get", "a"], "a\n1\n")?;
        let mut watch = known.start(&["watch", "a", "--rev=1"]);
        ensure!(watch.line() == "PUT", "{binary:?}: no event");
        drop(watch);

        let refused = [
            ("ours", None),
            ("ours", Some("stranger")),
            ("theirs", Some("client")),
        ]
        .map(|(authority, shown)| {
            tool(&binary, &server, &flags(directory, authority, shown))
                .start(&[&SHORT_TIMEOUTS[..], &["get", "a"]].concat())
        });
        let outputs = refused.map(Running::end);
        ensure!(
            outputs
                .iter()
                .all(|output| output.code != 0 && output.out.is_empty()),
            "{binary:?}: {outputs:?}"
        );
    }
    Ok(())
}

#[test]
fn skipping_verification_connects_and_other_errors_explain_why() -> Result<()> {
    let server = Server::start_with(programs::stentor(), &["--auto-tls"], |server| {
        server.https = true
    })?;
    let ctl = programs::stentorctl();

    let mut insecure = vec!["--insecure-skip-tls-verify".to_owned()];
    tool(ctl, &server, &insecure).prints(&["put", "a", "1"], "OK\n")?;
    insecure.push("--insecure-transport=false".to_owned());
    tool(ctl, &server, &insecure).prints(&["get", "a"], "a\n1\n")?;

    let folder = tempfile::tempdir()?;
    Authority::new().write(folder.path(), "other");
    for (flags, word) in [
        (
            flags(folder.path(), "other", None),
            "invalid peer certificate",
        ),
        (flags(folder.path(), "absent", None), "absent.crt"),
    ] {
        let refused = tool(ctl, &server, &flags);
        // These errors are final. A short timeout would only hide them on a busy machine.
        let output = refused.run_with(
            &["get", "a", "--command-timeout=100s", "--dial-timeout=100s"],
            "",
        );
        ensure!(
            output.code != 0 && output.err.contains(word),
            "{word}: {output:?}"
        );
    }
    Ok(())
}

/// Creates a directory with the certificate `server`, whose authority is `ours`, and a file `roots` that has this
/// authority and those of all cases.
fn prepare_cases(cases: &[Case]) -> Result<TempDir> {
    let folder = tempfile::tempdir()?;
    let ours = Authority::new();
    ours.write(folder.path(), "ours");
    ours.sign("server", &["127.0.0.1"])
        .write(folder.path(), "server");

    let roots: String = cases.iter().map(|case| case.root.as_str()).collect();
    std::fs::write(folder.path().join("roots.crt"), roots + &ours.pem)?;
    Ok(folder)
}

/// Starts a server with the certificate `server` and further flags.
fn start_with_certificate(binary: &Path, directory: &Path, more: &[&str]) -> Result<Server> {
    let certificate = file_flag(directory, "cert-file", "server.crt");
    let key = file_flag(directory, "key-file", "server.key");
    let flags = [&[certificate.as_str(), key.as_str()], more].concat();
    Server::start_with(binary, &flags, |server| server.https = true)
}

/// Returns the names of the cases whose certificates a server treats otherwise than `expects` says.
fn misjudged_clients(binary: &Path, expects: fn(AcceptedBy) -> bool) -> Result<Vec<&'static str>> {
    let cases = unusual::cases();
    let folder = prepare_cases(&cases)?;
    let directory = folder.path();
    let trusted = file_flag(directory, "trusted-ca-file", "roots.crt");
    let server = start_with_certificate(binary, directory, &[&trusted, "--client-cert-auth"])?;
    let client = tool(
        programs::stentorctl(),
        &server,
        &flags(directory, "ours", Some("client")),
    );

    let mut misjudged = Vec::new();
    for case in cases {
        case.identity.write(directory, "client");
        let is_accepted = client.run(&["get", "a"]).is_ok();
        if is_accepted != expects(case.accepted_by) {
            misjudged.push(case.name);
        }
    }
    Ok(misjudged)
}

#[test]
fn unusual_certificates_of_clients_are_judged_as_by_etcd() -> Result<()> {
    let misjudged = misjudged_clients(programs::stentor(), |by| by == AcceptedBy::Both)?;
    ensure!(misjudged.is_empty(), "Stentor: {misjudged:#?}");

    // Older releases were built with versions of Go that check no policies.
    for release in Release::since_or_skip(37) {
        let misjudged = misjudged_clients(&release.etcd, |by| by != AcceptedBy::Neither)?;
        ensure!(misjudged.is_empty(), "etcd: {misjudged:#?}");
    }
    Ok(())
}

#[test]
fn unusual_certificates_of_servers_are_judged_as_by_etcdctl() -> Result<()> {
    let cases = unusual::cases();
    let folder = prepare_cases(&cases)?;
    let directory = folder.path();
    let server = start_with_certificate(programs::stentor(), directory, &[])?;
    let run =
        |binary: &Path| tool(binary, &server, &flags(directory, "roots", None)).run(&["get", "a"]);
    let releases = Release::since_or_skip(37);

    let mut misjudged = Vec::new();
    for case in cases.iter().filter(|case| case.names_hosts) {
        case.identity.write(directory, "server");
        if run(programs::stentorctl()).is_ok() != (case.accepted_by == AcceptedBy::Both) {
            misjudged.push(case.name);
        }

        // etcdctl tries a refused server again until its time is up, so it gets only those that it should accept.
        if case.accepted_by != AcceptedBy::Neither {
            for release in &releases {
                run(&release.etcdctl).context(case.name)?;
            }
        }
    }
    ensure!(misjudged.is_empty(), "{misjudged:#?}");
    Ok(())
}

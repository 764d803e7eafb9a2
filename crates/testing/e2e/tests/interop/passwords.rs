//! What a new password means for running watches, and the steps for a leaked account in docs/guides/authentication.md.

use std::path::Path;

use anyhow::{Result, ensure};
use stentor_harness::process::{Running, Server};
use stentor_harness::programs::{self, Release};

use super::tool::{CtlRunner, all_tools};

fn tool(program: &Path, server: &Server, user: &str) -> CtlRunner {
    CtlRunner::new(program, &server.endpoint()).with_flags(&[format!("--user={user}")])
}

/// Runs a command of stentorctl as the administrator whose password never changes.
fn administer(server: &Server, command: &[&str]) -> Result<String> {
    tool(programs::stentorctl(), server, "admin:old").run(command)
}

fn add_user(server: &Server, name: &str, password: &str) -> Result<()> {
    administer(server, &["user", "add", &format!("{name}:{password}")])?;
    administer(server, &["user", "grant-role", name, "root"])?;
    Ok(())
}

/// Runs `user passwd`, and returns its exit code and its errors.
fn try_set_password(server: &Server, arguments: &[&str], password: &str) -> (i32, String) {
    let admin = tool(programs::stentorctl(), server, "admin:old");
    let done = admin.run_with(
        &[&["user", "passwd", "--interactive=false"], arguments].concat(),
        &format!("{password}\n"),
    );
    (done.code, done.err)
}

fn set_password(server: &Server, arguments: &[&str], password: &str) {
    let (code, errors) = try_set_password(server, arguments, password);
    assert_eq!(code, 0, "{errors}");
}

/// Starts a server with the key `k`, and users whose password is `old`.
fn start(binary: &Path) -> Result<Server> {
    let server = Server::start(binary, &["--bcrypt-cost=4"])?;
    for name in ["root", "admin", "app"] {
        add_user(&server, name, "old")?;
    }
    administer(&server, &["put", "k", "first"])?;
    administer(&server, &["auth", "enable"])?;
    Ok(server)
}

fn start_relay(source: &Server) -> Result<Server> {
    let password = source.path("password");
    std::fs::write(&password, "old")?;
    let password = format!("--source-password-file={}", password.display());
    Server::start_relay(
        programs::stentor(),
        &source.endpoint(),
        &["--source-user=admin", &password],
    )
}

/// Watches `k` with each tool, and waits for the first event.
fn watch(server: &Server, user: &str) -> Vec<Running> {
    let mut watches: Vec<_> = all_tools()
        .iter()
        .map(|program| tool(program, server, user).start(&["watch", "k", "--rev=1"]))
        .collect();
    assert_receive(&mut watches, "first");
    watches
}

fn assert_receive(watches: &mut [Running], value: &str) {
    for watch in watches {
        assert_eq!([(); 3].map(|()| watch.line()), ["PUT", "k", value]);
    }
}

/// Writes `k`, and checks that the watches fail without seeing that.
fn ensure_locked_out(server: &Server, watches: Vec<Running>) -> Result<()> {
    administer(server, &["put", "k", "secret"])?;
    for watch in watches {
        let ended = watch.end();
        ensure!(
            ended.code != 0 && !ended.out.contains("secret"),
            "{ended:?}"
        );
    }
    Ok(())
}

#[test]
fn a_new_password_ends_watches_on_members_and_relays_unless_they_are_kept() -> Result<()> {
    let member = start(programs::stentor())?;
    let relay = start_relay(&member)?;
    let mut of_app = watch(&member, "app:old");
    of_app.extend(watch(&relay, "app:old"));
    let mut of_root = watch(&member, "root:old");
    of_root.extend(watch(&relay, "root:old"));

    // This change goes through the relay, so that it knows of it at once.
    set_password(&relay, &["app", "--keep-streams"], "new");
    administer(&member, &["put", "k", "kept"])?;
    assert_receive(&mut of_app, "kept");
    assert_receive(&mut of_root, "kept");

    set_password(&member, &["root"], "new");
    ensure_locked_out(&member, of_root)?;
    assert_receive(&mut of_app, "secret");
    Ok(())
}

/// etcd refuses the token of a deleted user in the same words, so the relay must assume the worst.
#[test]
fn a_new_password_ends_watches_at_a_relay_of_etcd_but_not_at_etcd() -> Result<()> {
    let Some(Release { etcd, .. }) = Release::newest_or_skip() else {
        return Ok(());
    };
    let source = start(&etcd)?;
    let relay = start_relay(&source)?;
    let mut direct = watch(&source, "app:old");
    let relayed = watch(&relay, "app:old");

    // etcd can't end its own watches, so the command changes nothing unless it may keep them.
    let (code, errors) = try_set_password(&relay, &["app"], "new");
    ensure!(code != 0 && errors.contains("--keep-streams"), "{errors}");
    tool(programs::stentorctl(), &source, "app:old").run(&["get", "k"])?;

    set_password(&relay, &["app", "--keep-streams"], "new");
    ensure_locked_out(&source, relayed)?;
    assert_receive(&mut direct, "secret");
    Ok(())
}

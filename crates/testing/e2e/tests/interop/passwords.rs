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

fn set_password(server: &Server, name: &str, password: &str) {
    let admin = tool(programs::stentorctl(), server, "admin:old");
    let done = admin.run_with(
        &["user", "passwd", name, "--interactive=false"],
        &format!("{password}\n"),
    );
    assert_eq!(done.code, 0, "{done:?}");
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
fn watches_outlive_a_leaked_password_until_their_user_is_deleted_or_their_server_restarts()
-> Result<()> {
    let mut member = start(programs::stentor())?;
    let mut relay = start_relay(&member)?;
    let mut of_app = watch(&member, "app:old");
    of_app.extend(watch(&relay, "app:old"));
    let mut of_root = watch(&member, "root:old");
    of_root.extend(watch(&relay, "root:old"));

    // Changes go through the relay, so that it knows of them at once.
    for password in ["old", "new"] {
        set_password(&relay, "app", password);
        set_password(&relay, "root", password);
        administer(&member, &["put", "k", password])?;
        assert_receive(&mut of_app, password);
        assert_receive(&mut of_root, password);
    }

    administer(&relay, &["user", "delete", "app"])?;
    add_user(&relay, "app", "new")?;
    ensure_locked_out(&member, of_app)?;
    assert_receive(&mut of_root, "secret");

    member.restart()?;
    relay.restart()?;
    ensure_locked_out(&member, of_root)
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

    set_password(&relay, "app", "new");
    ensure_locked_out(&source, relayed)?;
    assert_receive(&mut direct, "secret");
    Ok(())
}

//! `stentorctl relay promote` with real processes, and each version of etcd as the source.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use stentor_client::{Client, KeyRange, WatchItem};
use stentor_harness::process::Server;
use stentor_harness::programs::{self, Release};

use super::tool::Tool;

const TIMEOUT: Duration = Duration::from_secs(60);

fn run(tool: &Tool, command: &str) -> Result<String> {
    tool.run(&command.split(' ').collect::<Vec<_>>())
}

/// Checks that a command fails with a message that contains `reason`.
fn fails(tool: &Tool, command: &str, reason: &str) -> Result<()> {
    let output = tool.run_with(&command.split(' ').collect::<Vec<_>>(), "");
    ensure!(output.code != 0 && output.err.contains(reason), "{command}: {output:?}");
    Ok(())
}

/// Starts a relay with three members.
fn relay_cluster(server: &Path, source: &[Server]) -> Result<Vec<Server>> {
    let endpoints: Vec<_> = source.iter().map(Server::endpoint).collect();
    let mut members = Server::new_cluster(server, 3, &[])?;
    members.iter_mut().for_each(|member| member.source = Some(endpoints.join(",")));
    Server::start_all(&mut members)?;
    Ok(members)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_takes_over_from_etcd_with_users_and_leases() -> Result<()> {
    let server = programs::stentor();
    let ctl = programs::stentorctl();
    let as_root = |server: &Server| Tool::new(ctl, &server.endpoint()).with_flags(&["--user=root:r".to_owned()]);
    let password = tempfile::NamedTempFile::new()?;
    std::fs::write(&password, "f")?;
    let flags = ["--source-user=relay", &format!("--source-password-file={}", password.path().display())];
    for Release { etcd, .. } in Release::all_or_skip() {
        let mut source = Server::start(&etcd, &["--bcrypt-cost=4"])?;
        for command in [
            "user add root:r",
            "user add relay:f",
            "role add reader",
            "role grant-permission reader read  --prefix",
            "user grant-role relay reader",
            "auth enable",
        ] {
            run(&Tool::new(ctl, &source.endpoint()), command)?;
        }
        let mut relay = Server::start_relay(server, &source.endpoint(), &flags)?;
        let (old, new) = (as_root(&source), as_root(&relay));
        let granted = run(&new, "lease grant 1000")?;
        let lease = granted.split_whitespace().nth(1).context("no lease id")?;
        run(&new, &format!("put held 1 --lease={lease}"))?;
        fails(&new, "relay promote --dry-run", "needs the role root")?;
        run(&new, "user grant-role relay root")?;
        assert_eq!(new.json(&["relay", "status"])?[0]["state"], "relaying");

        let client = Client::builder([relay.endpoint()]).credentials("root", "r").call_timeout(TIMEOUT).build()?;
        let mut watch = client.watch(KeyRange::key("k")).await?;
        let tool = as_root(&relay);
        let promotion = tokio::task::spawn_blocking(move || tool.json(&["relay", "promote"]));
        let mut written = Vec::new();
        let mut seen = Vec::new();
        let mut is_last = false;
        while !is_last {
            is_last = promotion.is_finished();
            written.push(client.put("k", "v").await?);
            assert_eq!(client.get("k").await?.context("no key")?.version(), written.len() as u64);
        }
        let promoted = promotion.await??;
        println!("{}: {promoted}", etcd.display());
        while seen.len() < written.len() {
            if let WatchItem::Events(batch) = tokio::time::timeout(TIMEOUT, watch.next()).await?.context("ended")?? {
                seen.extend(batch.iter().map(|event| event.revision()));
            }
        }
        assert_eq!(seen, written);
        assert_eq!(new.json(&["lease", "timetolive", lease])?["granted-ttl"], 1000);
        fails(&Tool::new(ctl, &relay.endpoint()), "--user=relay:wrong get k", "authentication failed")?;

        // The fence survives a restart, and can be removed.
        source.restart()?;
        for command in ["put k v", "del k", "lease grant 5", &format!("lease revoke {lease}")] {
            fails(&old, command, "corrupt cluster")?;
        }
        assert_eq!(old.json(&["get", "k"])?["header"]["revision"], promoted["revision"]);
        run(&old, "alarm disarm")?;
        run(&old, "put k old")?;
        // The source now has another history, which would make a relay discard its copy.
        relay.restart()?;
        assert_eq!(client.get("k").await?.context("no key")?.version(), written.len() as u64);
    }
    Ok(())
}

/// Runs a command until its output satisfies a condition.
async fn until(tool: &Tool, command: &str, condition: impl Fn(&str) -> bool) -> Result<()> {
    let mut ticks = tokio::time::interval(Duration::from_millis(200));
    let start = Instant::now();
    while !condition(&run(tool, command)?) {
        ensure!(start.elapsed() < TIMEOUT, "{command}: {}", run(tool, command)?);
        ticks.tick().await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_lasts_for_as_long_as_the_fenced_etcd_renews_it() -> Result<()> {
    let server = programs::stentor();
    let ctl = programs::stentorctl();
    for Release { etcd, .. } in Release::all_or_skip() {
        let source = Server::start(&etcd, &[])?;
        let mut relay = Server::start_relay(server, &source.endpoint(), &[])?;
        let other = Server::start_relay(server, &source.endpoint(), &[])?;
        let [new, other] = [&relay, &other].map(|server| Tool::new(ctl, &server.endpoint()));
        let direct = Client::builder([source.endpoint()]).call_timeout(TIMEOUT).build()?;
        let held = direct.lease(Duration::from_secs(3)).await?;
        direct.put("/held", "").lease(held.id()).await?;
        let plan = run(&new, "relay promote --dry-run")?;
        ensure!(plan.contains("Still at the source: lease") && plan.contains("the key /held"), "{plan}");
        run(&new, "relay promote")?;
        fails(&new, "relay detach", "still answers")?;
        until(&other, "relay status", |status| status.contains("fenced")).await?;
        fails(&other, "--command-timeout=1s get /held", "")?;

        relay.restart()?;
        // Without the source, the held lease would expire before this one.
        let moved = Client::builder([relay.endpoint()]).call_timeout(TIMEOUT).build()?;
        moved.put("/later", "").lease(moved.lease_grant(Duration::from_secs(5)).await?.id).await?;
        until(&new, "get /later", str::is_empty).await?;
        assert_eq!(run(&new, "get /held")?, "/held\n\n");
        // The source refuses the revocation, so the lease expires there.
        drop(held);
        until(&new, "get /held", str::is_empty).await?;
    }
    Ok(())
}

#[test]
fn a_promoted_cluster_restarts_with_either_command_line() -> Result<()> {
    let Some(Release { etcd, .. }) = Release::newest_or_skip() else { return Ok(()) };
    let server = programs::stentor();
    let ctl = programs::stentorctl();
    let source = Server::start_cluster(&etcd, 3, &[])?;
    let mut members = relay_cluster(server, &source)?;
    let tools: Vec<Tool> = members.iter().map(|member| Tool::new(ctl, &member.endpoint())).collect();
    run(&tools[0], "put /a 1")?;
    run(&tools[1], "relay promote")?;
    drop(source);
    run(&tools[2], "put /b 2")?;
    members.iter_mut().for_each(Server::kill);
    members[0].source = None;
    Server::start_all(&mut members)?;
    for tool in &tools {
        assert_eq!(run(tool, "get --prefix /")?, "/a\n1\n/b\n2\n");
        assert_eq!(tool.json(&["relay", "status"])?[0]["state"], "promoted");
    }
    Ok(())
}

#[test]
fn a_relay_that_restarts_without_its_source_can_be_forced() -> Result<()> {
    let Some(Release { etcd, .. }) = Release::newest_or_skip() else { return Ok(()) };
    let server = programs::stentor();
    let ctl = programs::stentorctl();
    let mut source = Server::start(&etcd, &[])?;
    let mut relay = Server::start_relay(server, &source.endpoint(), &[])?;
    let tool = Tool::new(ctl, &relay.endpoint());
    run(&tool, "role add app")?;
    tool.run(&["snapshot", "save", &relay.data_dir().join("source-backup.db").to_string_lossy()])?;
    run(&tool, "put a 1")?;
    source.kill();
    relay.source = None;
    ensure!(relay.restart().is_err(), "a copy was served without a promotion");
    relay.source = Some(source.endpoint());
    relay.restart()?;
    assert_eq!(tool.json(&["relay", "status"])?[0]["state"], "disconnected");
    let continued = tool.json(&["relay", "promote", "--force"])?["lineage_revision"].as_i64().context("no revision")?;
    assert_eq!(tool.json(&["put", "b", "2"])?["header"]["revision"], continued + 1);
    assert_eq!(run(&tool, "role list")?, "app\n");
    Ok(())
}

#[tokio::test]
async fn a_cluster_with_an_outdated_copy_stops_and_keeps_its_data() -> Result<()> {
    let server = programs::stentor();
    let mut source = [Server::start(server, &[])?];
    let mut members = relay_cluster(server, &source)?;
    source[0].kill();
    std::fs::remove_dir_all(source[0].data_dir())?;
    source[0].restart()?;
    let ended = members.iter_mut().map(|member| Box::pin(member.ended()));
    let (status, first, rest) = futures::future::select_all(ended).await;
    drop(rest);
    let status = status?;
    let log = members[first].log_tail();
    ensure!(!status.success() && log.contains("may have the only remaining data"), "{log}");
    ensure!(members.iter().all(|member| member.data_dir().join("node/log").is_dir()));
    Ok(())
}

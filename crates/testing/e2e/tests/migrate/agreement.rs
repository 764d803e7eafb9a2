//! Voters that have stopped in different states, or that are missing.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use stentor_harness::process::{READY, TIMEOUT};
use stentor_harness::programs::{self, Release};

use super::machines::{ETCD, Machines, STENTOR};
use crate::interop::tool::CtlRunner;

/// Checks that all members have the same hash and the same running checksum.
async fn restart_with_corruption_check(machines: &mut Machines) -> Result<()> {
    machines.run(0, &["put after 1"])?;
    for server in &machines.servers {
        assert_eq!(server.logged("checksum"), 0);
    }

    machines.stop([2]).await?;
    machines.servers[2]
        .flags
        .push("--experimental-initial-corrupt-check".to_owned());
    machines.start_stentor(&[2])?;
    assert_eq!(machines.servers[2].logged("repair"), 0);
    Ok(())
}

/// The cluster has promoted its learners, which the database of etcd 3.5.1 doesn't record. The last entry is one after
/// which etcd 3.4 doesn't store its applied index.
async fn move_grown_cluster(release: Release) -> Result<()> {
    let mut machines = Machines::start(release, 1)?;
    for _ in 0..2 {
        let id = machines.add_learner()?;
        machines.promote(&id)?;
    }

    // One member imports a delete that older releases then drop, since it is at the compacted revision.
    machines.run(0, &["put a 1", "put b 1", "del a"])?;
    machines.migrate(0, &["prepare"])?;
    machines.compact(0)?;
    machines.run(0, &["put b 2"])?;
    machines.migrate(1, &["prepare"])?;
    machines.migrate(2, &["prepare"])?;

    machines.run(2, &["user add late:password", "put c 1", "del b"])?;
    let members = machines.ctl(0).run(&["member", "list"])?;
    machines.stop([2]).await?;
    machines.run(0, &["lease grant 600"])?;
    let expected = machines.content(0)?;
    machines.stop([1, 0]).await?;

    for finished in machines.migrate_all("finish")? {
        ensure!(finished.out.contains("Added"), "{finished:?}");
    }
    machines.start_stentor(&[0, 1, 2])?;
    for member in 0..3 {
        assert_eq!(machines.content(member)?, expected);
    }
    assert_eq!(machines.ctl(0).run(&["member", "list"])?, members);
    restart_with_corruption_check(&mut machines).await
}

#[tokio::test]
async fn each_release_can_be_moved() -> Result<()> {
    for release in Release::all_or_skip() {
        let number = release.number;
        move_grown_cluster(release).await.context(number)?;
    }
    Ok(())
}

#[tokio::test]
async fn etcd_may_restart_between_prepare_and_finish() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(3)? else {
        return Ok(());
    };
    machines.run(0, &["put a 1"])?;
    machines.migrate_all("prepare")?;
    machines.stop(0..3).await?;
    machines.start_etcd(&[0, 1, 2])?;
    let expected = machines.content(0)?;

    machines.stop(0..3).await?;
    machines.migrate_all("finish")?;
    machines.start_stentor(&[0, 1, 2])?;
    assert_eq!(machines.content(0)?, expected);
    Ok(())
}

#[tokio::test]
async fn machines_that_were_never_prepared_create_no_cluster() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(3)? else {
        return Ok(());
    };
    for state in ["new", "auto"] {
        let flag = format!("--initial-cluster-state={state}");
        machines.refuses(0, &["prepare", &flag], "--initial-cluster-state=existing")?;
    }
    machines.migrate(0, &["prepare"])?;
    machines.stop(0..3).await?;
    let flag = "--initial-cluster-state=new";
    machines.refuses(1, &["import", flag], "--initial-cluster-state=existing")?;
    std::fs::remove_dir_all(machines.directory(1, STENTOR))?;

    machines.spawn_stentor(1)?;
    machines
        .refuses_to_start(2, "can't join the cluster")
        .await?;
    machines.migrate(0, &["finish"])?;
    machines.spawn_stentor(0)?.wait_for_log("for m1, which")?;
    ensure!(
        machines
            .servers
            .iter()
            .all(|server| server.logged(READY) == 0)
    );
    Ok(())
}

#[tokio::test]
async fn everything_is_copied_if_etcd_has_compacted_the_missing_revisions() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(3)? else {
        return Ok(());
    };
    machines.run(0, &["put a 1", "put b 1"])?;
    machines.migrate_all("prepare")?;
    machines.stop([2]).await?;
    machines.repeat(0, &["del", "a"])?;
    machines.run(0, &["put b 2", "put c 1"])?;
    machines.compact(1)?;
    let expected = machines.content(0)?;
    machines.stop([0, 1]).await?;

    let finished = machines.migrate_all("finish")?;
    ensure!(finished[0].out.contains("compacted past"), "{finished:?}");
    machines.start_stentor(&[0, 1, 2])?;
    assert_ne!(machines.servers[2].logged("copying all data"), 0);
    assert_eq!(machines.content(2)?, expected);
    restart_with_corruption_check(&mut machines).await
}

#[tokio::test]
async fn a_majority_waits_for_the_last_voter_unless_it_is_declared_lost() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(3)? else {
        return Ok(());
    };
    machines.run(0, &["put a 1"])?;
    machines.migrate_all("prepare")?;
    let (revision, pairs, ..) = machines.content(0)?;

    machines.stop([0, 1]).await?;
    for member in [0, 1] {
        machines.migrate(member, &["finish"])?;
        machines.spawn_stentor(member)?;
    }
    machines.servers[0].wait_for_log("m2, which still runs etcd")?;
    machines.stop([2]).await?;
    machines.servers[0].wait_for_log("waiting for m2, which doesn't respond")?;
    assert_eq!(machines.servers[0].logged(READY), 0);
    machines
        .spawn(2, programs::stentor(), "mistyped")?
        .wait_for_log("but this member has no data")?;

    machines.refuses(0, &["finish", "--without=m2"], "in use")?;
    machines.stop([0, 1]).await?;
    machines.refuses(0, &["finish", "--without=m0"], "one of the other voters")?;
    for member in [0, 1] {
        machines.migrate(member, &["finish", "--without=m2"])?;
    }
    machines.start_stentor(&[0, 1])?;

    assert_eq!(machines.content(0)?.1, pairs);
    assert_eq!(machines.ctl(0).run(&["member", "list"])?.lines().count(), 2);
    let watch = machines
        .ctl(0)
        .run_with(&["watch", "a", &format!("--rev={revision}")], "");
    ensure!(watch.err.contains("compacted"), "{watch:?}");

    machines.migrate(2, &["finish"])?;
    machines
        .spawn_stentor(2)?
        .wait_for_log("was not made from this import")
}

#[tokio::test]
async fn members_of_etcd_with_different_data_are_refused() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(2)? else {
        return Ok(());
    };
    machines.run(1, &["put a early-value"])?;
    machines.migrate_all("prepare")?;
    machines.run(1, &["put b later-value", "put c 1"])?;
    machines.stop([0, 1]).await?;

    // bbolt has no checksums for its values.
    let path = machines.directory(1, ETCD).join("member/snap/db");
    let mut database = std::fs::read(&path)?;
    while let Some(at) = database
        .windows(11)
        .position(|bytes| bytes == b"later-value")
    {
        database[at] = b'L';
    }
    std::fs::write(&path, database)?;

    machines.migrate_all("finish")?;
    machines.spawn_stentor(0)?;
    machines.spawn_stentor(1)?;
    // Either import may be the newer one. Its member waits for the other, which ends.
    let deadline = Instant::now() + TIMEOUT;
    while machines
        .servers
        .iter()
        .all(|server| server.logged("were inconsistent") == 0)
    {
        ensure!(Instant::now() < deadline, "no member has refused to start");
    }
    ensure!(
        machines
            .servers
            .iter()
            .all(|server| server.logged(READY) == 0)
    );

    for server in &mut machines.servers {
        server.kill();
    }
    machines.abandon(0)?;
    machines.abandon(1)?;
    machines.start_etcd(&[0, 1])?;
    machines.refuses(0, &["prepare"], "have different data for the key b")
}

#[test]
fn a_restore_names_the_members_that_the_new_cluster_lacks() -> Result<()> {
    let Some(machines) = Machines::start_newest(2)? else {
        return Ok(());
    };
    let file = machines.directory(0, "trial.db").display().to_string();
    machines.ctl(0).run(&["snapshot", "save", &file])?;

    let own = machines.peer(0)?;
    let alone = format!("--initial-cluster=m0={}", own.url);
    let all = format!("--initial-cluster={}", own.cluster);
    for (n, (flag, is_lacking)) in [("--name=m0", true), (&alone, true), (&all, false)]
        .into_iter()
        .enumerate()
    {
        let data_dir = format!("--data-dir={file}.{n}");
        let arguments = ["snapshot", "restore", &file, &data_dir, "--name=m0", flag];
        let run = CtlRunner::offline(programs::stentorctl()).run_with(&arguments, "");
        ensure!(
            run.code == 0 && run.err.contains("m1=http") == is_lacking,
            "{run:?}"
        );
    }
    Ok(())
}

//! The seal that keeps etcd from starting on its old data, and `stentor migrate abandon`, which removes it.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use stentor_harness::process::Running;
use stentor_harness::programs::Release;

use super::machines::{ETCD, Machines, STENTOR, files};

/// Uses a data directory that is not Bitnami's, and a separate log.
async fn seal_and_unseal(release: Release) -> Result<()> {
    let mut machines = Machines::start(release.clone(), 1)?;
    machines.run(0, &["put a 1"])?;
    let expected = machines.content(0)?;
    machines.stop([0]).await?;

    let [data, log] = ["etcd", "log"].map(|name| machines.directory(0, name));
    fs::rename(machines.directory(0, ETCD), &data)?;
    fs::rename(data.join("member/wal"), &log)?;
    let data_flag = format!("--etcd-data-dir={}", data.display());
    let log_flag = format!("--etcd-wal-dir={}", log.display());
    machines.migrate(0, &["import", &data_flag, &log_flag])?;
    // The command finds the log again after it has set it aside.
    machines.migrate(0, &["import", &data_flag, &log_flag])?;

    machines.set_aside(0, "etcd")?;
    let seal = fs::read_to_string(data.join("member"))?;
    ensure!(seal.contains("stentor migrate abandon"), "{seal}");
    machines.etcd_refuses(0, "etcd").await?;
    let wal_dir = format!("--wal-dir={}", log.display());
    machines.servers[0].flags.push(wal_dir.clone());
    machines.etcd_refuses(0, "etcd").await?;

    // These two states occur on a file system that can't exchange names.
    fs::rename(data.join("member"), data.join("proxy"))?;
    machines.etcd_refuses(0, "etcd").await?;
    fs::rename(machines.set_aside(0, "etcd")?, data.join("member"))?;
    machines.etcd_refuses(0, "etcd").await?;

    machines.servers[0].flags.retain(|flag| *flag != wal_dir);
    machines.migrate(0, &["abandon", &data_flag])?;
    machines.servers[0].flags.push(wal_dir);
    machines.serve(&[0], &release.etcd, "etcd")?;
    assert_eq!(machines.content(0)?, expected);
    Ok(())
}

#[tokio::test]
async fn no_release_starts_on_a_sealed_directory() -> Result<()> {
    for release in Release::all_or_skip() {
        let number = release.number;
        seal_and_unseal(release).await.context(number)?;
    }
    Ok(())
}

/// Moves back to an etcd with a `--wal-dir`, and at first forgets that directory.
async fn move_back_with_separate_log(release: Release) -> Result<()> {
    let mut machines = Machines::start(release.clone(), 1)?;
    machines.run(0, &["put a old", "put b old"])?;
    machines.stop([0]).await?;
    let log = machines.directory(0, "log");
    let member = machines.directory(0, ETCD).join("member");
    fs::rename(member.join("wal"), &log)?;

    let log_flag = format!("--etcd-wal-dir={}", log.display());
    machines.migrate(0, &["import", &log_flag])?;
    machines.start_stentor(&[0])?;
    machines.run(0, &["put a new", "del b", "freeze"])?;
    let expected = machines.content(0)?;
    machines.export_for_etcd(&[0], "restored")?;
    machines.stop([0]).await?;

    fs::remove_file(&member)?;
    fs::rename(machines.directory(0, "restored").join("member"), &member)?;
    let wal_dir = format!("--wal-dir={}", log.display());
    machines.servers[0].flags.push(wal_dir);
    machines.etcd_refuses(0, ETCD).await?;

    // These are the guide's commands.
    let mut shell = Command::new("sh");
    shell.args(["-ec", "rm -f $wal/*.wal; cp -p $member/wal/*.wal $wal"]);
    ensure!(
        shell
            .env("wal", &log)
            .env("member", &member)
            .status()?
            .success()
    );
    fs::remove_dir_all(member.join("wal"))?;
    machines.start_etcd(&[0])?;
    assert_eq!(machines.content(0)?, expected);
    Ok(())
}

#[tokio::test]
async fn no_release_replays_its_old_log_after_a_move_back() -> Result<()> {
    for release in Release::since_or_skip(35) {
        let number = release.number;
        move_back_with_separate_log(release).await.context(number)?;
    }
    Ok(())
}

#[tokio::test]
async fn stentor_does_not_start_beside_an_unsealed_log() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(1)? else {
        return Ok(());
    };
    machines.stop([0]).await?;
    let log = machines.directory(0, "log");
    fs::rename(machines.directory(0, ETCD).join("member/wal"), &log)?;
    machines.migrate(0, &["import", &format!("--etcd-wal-dir={}", log.display())])?;

    for (path, ..) in files(&log) {
        let name = path.file_name().context("no name")?;
        fs::rename(log.join(&path), log.join(name))?;
    }
    machines.refuses_to_start(0, "the seal in").await?;
    machines.migrate(0, &["finish"])?;
    machines.start_stentor(&[0])
}

#[tokio::test]
async fn a_start_script_that_erases_the_sealed_directory_destroys_nothing() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(1)? else {
        return Ok(());
    };
    machines.run(0, &["put a 1"])?;
    let expected = machines.content(0)?;
    machines.stop([0]).await?;
    let seal = machines.directory(0, ETCD).join("member");

    machines.migrate(0, &["import"])?;
    assert_eq!(files(&machines.directory(0, ETCD)).len(), 1);
    fs::remove_file(&seal)?;
    machines.refuses_to_start(0, "the seal in").await?;
    machines.migrate(0, &["import"])?;
    machines.etcd_refuses(0, ETCD).await?;

    fs::remove_file(&seal)?;
    machines.migrate(0, &["abandon"])?;
    machines.start_etcd(&[0])?;
    assert_eq!(machines.content(0)?, expected);
    Ok(())
}

#[tokio::test]
async fn abandoning_needs_all_voters_to_be_accounted_for() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(3)? else {
        return Ok(());
    };
    machines.run(0, &["put a 1"])?;
    let expected = machines.content(0)?;
    machines.migrate_all("prepare")?;
    machines.stop(0..3).await?;
    machines.migrate_all("finish")?;

    machines.spawn_stentor(1)?.wait_for_log("waiting for")?;
    machines.refuses(1, &["abandon"], "in use")?;
    machines.refuses(0, &["abandon", "--never-served=m1,m2"], "m1 runs Stentor")?;
    machines.stop([1]).await?;
    machines.refuses(0, &["abandon"], "this member has never served")?;
    machines.refuses(1, &["abandon"], "--never-served=m0,m1,m2")?;
    machines.refuses(0, &["abandon", "--never-served=m1"], "don't respond: m2 (")?;
    machines.refuses(0, &["abandon", "--never-served=m9"], "one of the members")?;
    machines.etcd_refuses(0, ETCD).await?;

    for member in [0, 1] {
        let abandoned = machines.abandon(member)?;
        ensure!(abandoned.out.contains("migrate import"), "{abandoned:?}");
    }
    machines.refuses_to_start(0, "was abandoned").await?;
    let checked = Running::start(machines.servers[0].command().arg("--check-config")).end();
    ensure!(checked.code == 0, "{checked:?}");
    machines.start_etcd(&[0, 1])?;

    // Voters that run etcd need no option, and the command can be repeated.
    machines.migrate(2, &["abandon"])?;
    machines.migrate(2, &["abandon"])?;
    machines.start_etcd(&[2])?;
    assert_eq!(machines.content(2)?, expected);
    Ok(())
}

#[tokio::test]
async fn nothing_unseals_the_directory_once_stentor_has_served() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(1)? else {
        return Ok(());
    };
    let rehearsal = format!("--data-dir={}", machines.directory(0, "trial").display());
    machines.migrate(0, &["prepare", &rehearsal])?;
    machines.stop([0]).await?;
    machines.migrate(0, &["import"])?;
    machines.start_stentor(&[0])?;
    machines.stop([0]).await?;

    machines.refuses(0, &["abandon"], "too late to abandon")?;
    machines.refuses(0, &["abandon", "--never-served=m0"], "too late")?;
    for verb in ["abandon", "finish", "import"] {
        machines.refuses(0, &[verb, &rehearsal], "is sealed, but not by")?;
    }

    let of_etcd = format!("--data-dir={}", machines.directory(0, ETCD).display());
    machines.refuses(0, &["abandon", &of_etcd], "names the right --data-dir")?;

    fs::remove_dir_all(machines.directory(0, STENTOR))?;
    machines.refuses_to_start(0, "restore a backup").await?;
    for verb in ["abandon", "import", "prepare"] {
        machines.refuses(0, &[verb], "is sealed, but not by")?;
    }
    machines.etcd_refuses(0, ETCD).await
}

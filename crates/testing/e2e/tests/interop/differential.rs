//! Sends the same random requests to etcd and Stentor. `STENTOR_INTEROP_REQUESTS` sets the number of requests per etcd
//! version (default 500), `STENTOR_SEED` the seed.

use std::path::PathBuf;

use anyhow::{Context, Result};
use stentor_e2e::differential::{Options, document, document_matches, run};
use stentor_harness::programs::{self, Release};
use stentor_harness::settings::{count, seed};

/// Maximum number of runs if the machine stalls, because leases may then expire at different times.
const ATTEMPTS: usize = 5;

/// Situations that even the default number of requests must reach. That number is too small for the rare ones.
const COMMON: &[&str] = &[
    "txn succeeded",
    "txn failed",
    "event put",
    "event delete",
    "event replayed",
    "watch canceled",
];
const COMMON_WITH_AUTH: &[&str] = &[
    "Range permitted",
    "Range refused",
    "Put permitted",
    "Put refused",
];

async fn against(reference: Release, auth: bool, postgres: Option<PathBuf>) -> Result<()> {
    let subject = programs::stentor().to_owned();
    let reference = reference.etcd;
    let requests = count("STENTOR_INTEROP_REQUESTS", 500);
    let options = Options {
        reference,
        subject,
        postgres,
        seed: seed(1),
        requests,
        auth,
        keep_going: false,
        trace: false,
    };

    let mut report = run(&options).await?;
    for _ in 1..ATTEMPTS {
        if report.differences.is_empty() || !report.stalled {
            break;
        }
        println!(
            "repeating the run, because the machine was too busy: {}",
            report.differences[0]
        );
        report = run(&options).await?;
    }

    assert!(report.differences.is_empty(), "{}", report.differences[0]);
    assert!(
        report.coverage.requests() >= requests,
        "{}",
        report.coverage
    );

    let common = if auth { COMMON_WITH_AUTH } else { COMMON };
    for what in common {
        assert!(report.coverage.has_reached(what), "never reached: {what}");
    }
    report.coverage.check()
}

#[tokio::test]
async fn responses_and_events_match_etcd() -> Result<()> {
    for release in Release::since_or_skip(35) {
        against(release.clone(), false, None)
            .await
            .with_context(|| format!("{release:?}"))?;
    }
    Ok(())
}

#[tokio::test]
async fn responses_and_events_match_etcd_with_authentication() -> Result<()> {
    // Older releases treat tokens differently, and these differences are not listed.
    let Some(release) = Release::since_or_skip(37).pop() else {
        return Ok(());
    };
    against(release, true, None).await
}

#[tokio::test]
async fn responses_and_events_match_etcd_on_postgresql() -> Result<()> {
    let (Some(release), Some(postgresql)) = (
        Release::since_or_skip(35).pop(),
        programs::postgresql_or_skip(),
    ) else {
        return Ok(());
    };
    against(release, false, Some(postgresql)).await
}

#[test]
fn the_document_lists_the_known_differences() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../docs/reference/differences.md"
    );
    let file = std::fs::read_to_string(path).expect("docs/reference/differences.md");
    assert!(
        document_matches(&file),
        "docs/reference/differences.md is outdated. Its generated part should be:\n{}",
        document()
    );
}

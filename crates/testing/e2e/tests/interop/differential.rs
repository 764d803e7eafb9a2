//! Sends the same random requests to etcd and Stentor. `STENTOR_INTEROP_REQUESTS` sets the number of requests per etcd
//! version (default 3,000), `STENTOR_SEED` the seed.

use anyhow::Result;
use stentor_e2e::differential::{Options, document, document_matches, run};
use stentor_e2e::peers::{ETCD_35, ETCD_36, ETCD_37, SERVER, number, required};

/// Maximum number of runs if the machine stalls, because leases may then expire at different times.
const ATTEMPTS: usize = 5;

async fn against(variable: &str, test: &str, auth: bool) -> Result<()> {
    let (Some(subject), Some(reference)) = (required(SERVER, test), required(variable, test)) else { return Ok(()) };
    let requests = number("STENTOR_INTEROP_REQUESTS", 3000);
    let seed = number("STENTOR_SEED", 1);
    let options = Options { reference, subject, seed, requests, auth, keep_going: false, trace: false };
    let mut report = run(&options).await?;
    for _ in 1..ATTEMPTS {
        if report.differences.is_empty() || !report.stalled {
            break;
        }
        println!("repeating the run, because the machine was too busy: {}", report.differences[0]);
        report = run(&options).await?;
    }
    assert!(report.differences.is_empty(), "{}", report.differences[0]);
    assert!(report.coverage.requests() >= requests, "{}", report.coverage);
    assert_eq!(report.coverage.missing(), Vec::<String>::new(), "never reached");
    Ok(())
}

#[tokio::test]
async fn answers_and_events_match_etcd_3_5() -> Result<()> {
    against(ETCD_35, "differential test against etcd 3.5", false).await
}

#[tokio::test]
async fn answers_and_events_match_etcd_3_6() -> Result<()> {
    against(ETCD_36, "differential test against etcd 3.6", false).await
}

#[tokio::test]
async fn answers_and_events_match_etcd_3_7() -> Result<()> {
    against(ETCD_37, "differential test against etcd 3.7", false).await
}

#[tokio::test]
async fn answers_and_events_match_etcd_3_7_with_authentication() -> Result<()> {
    against(ETCD_37, "differential test with authentication", true).await
}

#[test]
fn the_document_lists_the_known_differences() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/differences.md");
    let file = std::fs::read_to_string(path).expect("docs/reference/differences.md");
    assert!(
        document_matches(&file),
        "docs/reference/differences.md is outdated. Its generated part should be:\n{}",
        document()
    );
}

//! Runs each workload at its smallest size on a real server: it must complete, and every event must arrive once and in
//! order. Timings are ignored.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use clap::ValueEnum;
use stentor_bench::certificates::read_client;
use stentor_bench::clients::{Clients, Load, Pace};
use stentor_bench::compare::Comparison;
use stentor_bench::deployment::Deployment;
use stentor_bench::endpoint::Endpoint;
use stentor_bench::figures::Figures;
use stentor_bench::report;
use stentor_bench::schedule::Until;
use stentor_bench::target::Target;
use stentor_bench::users::PASSWORD;
use stentor_bench::wire::Keys;
use stentor_bench::work::{KeepAlive, Multi, Puts};
use stentor_bench::workload::{Options, Size, Workload};
use stentor_e2e::peers;

fn within<T>(run: impl Future<Output = Result<T>>) -> T {
    let run = async { tokio::task::LocalSet::new().run_until(run).await };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(run));
    result.unwrap_or_else(|error| panic!("{error:#}"))
}

/// Checks figures that don't depend on timing.
fn check(workload: Workload, figures: &Figures, is_stentor: bool) {
    let name = workload.name();
    let is_watch = figures.get("events expected").is_some();
    // etcd 3.5.1 occasionally loses acknowledged keys when it is killed, and reports progress before earlier events.
    let known = ["acknowledged keys that are lost", "events out of order"];
    let forgiven = |fault: &String| !is_stentor && known.iter().any(|known| fault.starts_with(known));
    let faults: Vec<_> = figures.faults().into_iter().filter(|fault| !forgiven(fault)).collect();
    assert!(faults.is_empty(), "{name}: {faults:?}");
    if let Some(answers) = figures.get("answers") {
        assert!(answers > 0.0, "{name}: no answers");
        assert_eq!(figures.get("refused").unwrap_or(0.0), 0.0, "{name}");
    } else {
        assert!(is_watch || workload == Workload::IdleServer, "{name} has no figure for received events");
    }
    for goal in workload.goals().iter().filter(|goal| !goal.figure.contains("1,000,000")) {
        assert!(figures.get(goal.figure).is_some(), "{name} has no {}", goal.figure);
    }
    let resident = figures.0.iter().find(|figure| figure.name.contains("RSS") && figure.value > 1e6);
    assert!(resident.is_some(), "{name}: no server has less than a megabyte");
    assert!(figures.0.iter().all(|figure| figure.value.is_finite()), "{name}: {figures:?}");
    let names: BTreeSet<_> = figures.0.iter().map(|figure| &figure.name).collect();
    assert_eq!(names.len(), figures.0.len(), "{name} has a duplicate figure");
}

fn each_workload_on(binary: &Path, workloads: impl Iterator<Item = Workload>) {
    within(async {
        for workload in workloads {
            let mut target = Target::start(binary, workload.members(), workload.deployment()).await?;
            let figures = workload.run(&mut target, &Options::of(Size::Tiny)).await;
            let figures = figures.unwrap_or_else(|error| panic!("{}: {error:#}", workload.name()));
            check(workload, &figures, target.is_stentor());
        }
        Ok(())
    });
}

#[test]
fn every_workload_runs() {
    let Some(server) = peers::required(peers::SERVER, "every_workload_runs") else { return };
    each_workload_on(&server, Workload::value_variants().iter().copied());
}

#[test]
fn every_workload_runs_on_etcd() {
    let Some(etcd) = peers::required(peers::ETCD_35, "every_workload_runs_on_etcd") else { return };
    // etcd 3.5 has no RangeStream. Further watch workloads would take half a minute without testing anything new.
    let some = |workload: &Workload| *workload != Workload::RangeStream && *workload < Workload::FanoutScale;
    each_workload_on(&etcd, Workload::value_variants().iter().copied().filter(some));
}

#[test]
fn open_loops_send_every_call() {
    let test = "open_loops_send_every_call";
    let Some(server) = peers::required(peers::SERVER, test) else { return };
    let done = within(async {
        let target = Target::start(&server, 1, Deployment::default()).await?;
        let clients = Clients::connect(target.endpoints(), 10, 4).await?;
        let work = Arc::new(Puts::in_turn(Keys::new("k", 1_000, 8), 16)?);
        let (pace, until) = (Pace::Open(10_000.0), Until::Count(500));
        clients.run(Load { work, clients: 10, pace, until, record: true }).await?.all_right()
    });
    assert_eq!((done.calls, done.latency.len(), done.late.len()), (500, 500, 500));
    let revisions: BTreeSet<_> = done.acknowledged.iter().map(|(revision, _)| *revision).collect();
    assert_eq!(revisions.len(), 500, "each put is a revision of its own");
    assert_eq!(done.last_revision - done.first_revision, 499);
}

#[test]
fn a_refusing_server_ends_the_run() {
    let test = "a_refusing_server_ends_the_run";
    let Some(server) = peers::required(peers::SERVER, test) else { return };
    let error = within(async {
        let target = Target::start(&server, 1, Deployment::default()).await?;
        let clients = Clients::connect(target.endpoints(), 1, 1).await?;
        // Uses a lease that doesn't exist.
        let work = Arc::new(KeepAlive::of(7, 1));
        let load = Load { work, clients: 1, pace: Pace::Closed, until: Until::Count(1), record: false };
        let wrong = clients.run(load.clone()).await?.all_right().err();
        let multi = Arc::new(Multi::new(&Keys::new("k", 1_000, 8), 128, 13_000)?);
        let refused = clients.run(Load { work: multi, ..load }).await.err();
        Ok((wrong, refused))
    });
    assert!(error.0.is_some_and(|error| error.to_string().contains("were wrong")));
    assert!(error.1.is_some_and(|error| format!("{error:#}").contains("gRPC status 3")), "a request that is too large");
}

#[test]
fn running_servers_are_found_by_port() {
    let test = "running_servers_are_found_by_port";
    let Some(server) = peers::required(peers::SERVER, test) else { return };
    within(async {
        let started = Target::start(&server, 1, Deployment::default()).await?;
        let mut found = Target::running("server", vec![started.endpoint().address], None)?;
        assert!(found.is_accounted());
        let figures = Workload::Put.run(&mut found, &Options::of(Size::Tiny)).await?;
        check(Workload::Put, &figures, started.is_stentor());
        let restart = Workload::Restart.run(&mut found, &Options::of(Size::Tiny)).await;
        assert!(restart.is_err(), "a server started by others can't be killed");
        Ok(())
    });
}

#[test]
fn comparisons_have_both_sides_and_judge_every_target() {
    let test = "comparisons_have_both_sides_and_judge_every_target";
    let Some(stentor) = peers::required(peers::SERVER, test) else { return };
    // Use Stentor in the place of etcd, since this test is only about the comparison.
    let deployment = Deployment { tls: true, auth: true };
    let options = Options::of(Size::Tiny);
    let comparison = Comparison { etcd: Some(stentor.clone()), stentor, rounds: 2, options, deployment };
    let workload = Workload::FanoutKey;
    let outcome = within(async { Ok(comparison.run(workload).await) });
    assert_eq!(outcome.failures(), None);
    assert!(outcome.etcd.is_some());
    assert_eq!(outcome.goals.len(), workload.goals().len());
    assert!(outcome.goals.iter().all(|goal| goal.value.is_some()), "{:?}", outcome.goals);
    assert!(report::table(&outcome).contains("server CPU per event"));
}

#[test]
fn workloads_unsupported_by_the_peer_are_omitted() {
    let test = "workloads_unsupported_by_the_peer_are_omitted";
    let (Some(stentor), Some(etcd)) = (peers::required(peers::SERVER, test), peers::required(peers::ETCD_35, test))
    else {
        return;
    };
    let (options, deployment) = (Options::of(Size::Tiny), Deployment::default());
    let comparison = Comparison { stentor, etcd: Some(etcd), rounds: 1, options, deployment };
    let outcome = within(async { Ok(comparison.run(Workload::RangeStream).await) });
    assert!(outcome.etcd.is_none() && !outcome.stentor.0.is_empty() && outcome.failures().is_none());
}

#[test]
fn clients_use_certificates_from_files() {
    let test = "clients_use_certificates_from_files";
    let Some(server) = peers::required(peers::SERVER, test) else { return };
    within(async {
        let started = Target::start(&server, 1, Deployment { tls: true, auth: true }).await?;
        let directory = started.certificates().expect("TLS is enabled").directory();
        let [authority, certificate, key] =
            ["authority.crt", "server.crt", "server.key"].map(|name| directory.join(name));
        let mut target = Target::running("server", vec![started.endpoint().address], None)?;
        target.encrypt(Some(read_client(&authority, Some((&certificate, &key)))?));
        assert!(Workload::Put.run(&mut target, &Options::of(Size::Tiny)).await.is_err(), "not logged in");
        assert!(target.log_in("root", "wrong").await.is_err());
        target.log_in("root", PASSWORD).await?;
        check(Workload::Put, &Workload::Put.run(&mut target, &Options::of(Size::Tiny)).await?, true);
        assert!(read_client(&authority, Some((&certificate, &authority))).is_err(), "a file without a key");
        Ok(())
    });
}

#[test]
fn any_workload_runs_with_tls_and_authentication() {
    let test = "any_workload_runs_with_tls_and_authentication";
    let Some(server) = peers::required(peers::SERVER, test) else { return };
    within(async {
        let deployment = Deployment { tls: true, auth: true };
        for workload in [Workload::PutGateway, Workload::PrevKv, Workload::ClusterGet] {
            let mut target = Target::start(&server, workload.members(), deployment).await?;
            let figures = workload.run(&mut target, &Options::of(Size::Tiny)).await?;
            check(workload, &figures, target.is_stentor());
            // The server refuses clients without a certificate, and those without a token.
            let endpoint = target.endpoint().clone();
            for endpoint in [Endpoint::from(endpoint.address), Endpoint { token: None, ..endpoint }] {
                let work = Arc::new(Puts::in_turn(Keys::new("k", 1, 8), 16)?);
                let load = Load { work, clients: 1, pace: Pace::Closed, until: Until::Count(1), record: false };
                let put = async { Clients::connect(&[endpoint], 1, 1).await?.run(load).await };
                assert!(put.await.is_err());
            }
            assert!(target.restart().is_err(), "the token would become invalid");
        }
        Ok(())
    });
}

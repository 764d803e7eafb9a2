//! The overview: the server's CPU usage in some representative rows.

use std::fmt::Write;

use super::Record;
use crate::chart::Bars;
use crate::compare::Outcome;
use crate::figures::Figure;
use crate::workload::Workload;

/// Rows of the overview: workload, figure, and description.
const ROWS: [(Workload, &str, &str); 10] = [
    (Workload::Kubernetes, "server CPUs", "Kubernetes, 5,000 nodes (CPUs)"),
    (Workload::Put100, "server CPU per put", "Put, 100 clients"),
    (Workload::Put1000, "server CPU per put", "Put, 1,000 connections"),
    (Workload::PutTls, "server CPU per put", "Put with TLS"),
    (Workload::PutGateway, "server CPU per put", "Put as JSON over HTTP/1.1"),
    (Workload::Get, "server CPU per get", "Linearizable get"),
    (Workload::Page, "server CPU per page", "List of 1,000 keys"),
    (Workload::FanoutKey, "server CPU per event", "Event, 1,000 watchers of a key"),
    (Workload::PrevKv, "server CPU per event", "Event with 4 KB and prev_kv"),
    (Workload::Catchup, "server CPU per event from memory", "Replayed event"),
];

/// Returns the workloads of the overview.
pub fn headlines() -> Vec<Workload> {
    ROWS.iter().map(|(workload, ..)| *workload).collect()
}

/// A measured row of the overview.
struct Row<'a> {
    what: &'static str,
    outcome: &'a Outcome,
    stentor: &'a Figure,
    etcd: &'a Figure,
}

/// Returns the rows that were measured on both servers.
fn rows(record: &Record) -> Vec<Row<'_>> {
    let row = |(workload, figure, what): &(Workload, &str, &'static str)| {
        let name = workload.name();
        let outcome = record.outcomes.iter().find(|outcome| outcome.workload == name)?;
        let stentor = outcome.stentor.0.iter().find(|ours| ours.name == *figure)?;
        let etcd = outcome.theirs(figure).filter(|theirs| theirs.value > 0.0)?;
        Some(Row { what, outcome, stentor, etcd })
    };
    ROWS.iter().filter_map(row).collect()
}

/// Draws the ratio of each row.
pub(super) fn chart(record: &Record) -> Bars {
    let bar = |row: &Row<'_>| (row.what.to_owned(), row.stentor.value / row.etcd.value);
    Bars {
        title: "CPU time of Stentor compared with etcd (less is better)".to_owned(),
        reference: "etcd".to_owned(),
        bars: rows(record).iter().map(bar).collect(),
    }
}

/// Renders the table with the same rows.
pub(super) fn table(record: &Record) -> String {
    let rows = rows(record);
    let mut versions: Vec<_> = rows.iter().filter_map(|row| row.outcome.origin.etcd.as_deref()).collect();
    versions.dedup();
    let etcd = if let [version] = versions[..] { version } else { "etcd" };
    let mut text = format!("| server CPU time | Stentor | {etcd} | ratio | row |\n|---|---|---|---|---|\n");
    for Row { what, outcome, stentor, etcd } in rows {
        let (name, ratio) = (&outcome.workload, stentor.value / etcd.value);
        // Writing to a string can't fail.
        let _ = writeln!(text, "| {what} | {stentor} | {etcd} | {ratio:.2} | `{name}` |");
    }
    text
}

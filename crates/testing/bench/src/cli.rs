//! Command-line arguments.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use stentor_bench::deployment::Deployment;
use stentor_bench::workload::{Options, Workload};

/// Measures the performance and resource usage of etcd v3 servers
///
/// `stentor-bench put --endpoint 127.0.0.1:2379` is short for `stentor-bench run put ...`; `stentor-bench run --help`
/// lists all workloads.
#[derive(Parser)]
#[command(name = "stentor-bench", version)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run one workload on a running server
    Run(Run),
    /// Compare Stentor with etcd, using the watch workloads
    Watch(Compare),
    /// Compare Stentor with etcd, using the workloads for clusters of three members
    Cluster(Compare),
    /// Compare Stentor with etcd, using any workloads
    Compare(Compare),
    /// Compare Stentor with etcd for each performance goal, at small sizes within three minutes
    Quick(Quick),
    /// Measure the rows of the overview at full size, which takes 18 minutes, and write the results to a document
    Headline(Full),
    /// Measure workloads at full size, and write the results to a document
    Full(Full),
    /// Write a document from saved results
    Report(Report),
}

/// Servers to measure.
#[derive(Args)]
pub(crate) struct Servers {
    /// Path of Stentor's binary
    #[arg(long)]
    pub(crate) stentor: PathBuf,
    /// Path of etcd's binary; without it, only Stentor is measured
    #[arg(long)]
    pub(crate) etcd: Option<PathBuf>,
    /// Commit of Stentor's binary, shown in the report
    #[arg(long)]
    pub(crate) commit: Option<String>,
    /// Also write the results to this JSON file; `full` keeps earlier results of other workloads
    #[arg(long)]
    pub(crate) json: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct Compare {
    #[command(flatten)]
    pub(crate) servers: Servers,
    /// Number of rounds per workload; the median is reported
    #[arg(long)]
    pub(crate) rounds: Option<usize>,
    /// Use the full sizes, to which the performance goals apply
    #[arg(long)]
    pub(crate) full: bool,
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(flatten)]
    pub(crate) deployment: Deployment,
    /// Workloads to run; all by default
    pub(crate) workloads: Vec<Workload>,
}

#[derive(Args)]
pub(crate) struct Quick {
    #[command(flatten)]
    pub(crate) servers: Servers,
    /// Time limit in seconds; workloads that were not run are listed
    #[arg(long, default_value_t = 175)]
    pub(crate) seconds: u64,
}

/// Output of a report.
#[derive(Args)]
pub(crate) struct Documents {
    /// Document to update between its markers
    #[arg(long)]
    pub(crate) docs: PathBuf,
    /// Directory for charts and all figures, beside the document
    #[arg(long)]
    pub(crate) charts: PathBuf,
}

#[derive(Args)]
pub(crate) struct Full {
    #[command(flatten)]
    pub(crate) servers: Servers,
    #[command(flatten)]
    pub(crate) documents: Documents,
    /// Number of rounds per workload; the median is reported. `full` has 3, `headline` 1
    #[arg(long)]
    pub(crate) rounds: Option<usize>,
    /// Workloads to run. By default, `headline` runs those of the overview, and `full` runs all
    pub(crate) workloads: Vec<Workload>,
}

#[derive(Args)]
pub(crate) struct Report {
    #[command(flatten)]
    pub(crate) documents: Documents,
    /// Files written with `--json`; later files take precedence
    #[arg(long, required = true, num_args = 1..)]
    pub(crate) json: Vec<PathBuf>,
}

/// Access to a running server.
#[derive(Args)]
pub(crate) struct Access {
    /// File with the trusted authority, which enables TLS; the server's certificate must contain its IP address
    #[arg(long)]
    pub(crate) cacert: Option<PathBuf>,
    /// File with the client certificate
    #[arg(long, requires = "key", requires = "cacert")]
    pub(crate) cert: Option<PathBuf>,
    /// File with the key of the client certificate
    #[arg(long, requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// Name and password of a user: NAME:PASSWORD
    #[arg(long)]
    pub(crate) user: Option<String>,
}

#[derive(Args)]
pub(crate) struct Run {
    /// Workload to run
    pub(crate) workload: Workload,
    /// Address and port of the server; several addresses share the clients
    #[arg(long, required = true)]
    pub(crate) endpoint: Vec<SocketAddr>,
    /// Process id of a local server, if it doesn't listen on the first endpoint
    #[arg(long)]
    pub(crate) pid: Option<u32>,
    #[command(flatten)]
    pub(crate) access: Access,
    /// Use the full sizes, to which the performance goals apply
    #[arg(long)]
    pub(crate) full: bool,
    /// Also write the results to this JSON file
    #[arg(long)]
    pub(crate) json: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) options: Options,
}

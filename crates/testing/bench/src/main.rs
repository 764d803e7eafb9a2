//! Measures the performance and resource usage of etcd v3 servers.
//!
//! Each of the [`rows`] puts a [`load`] on a [`target`] and returns [`figures`], some of which have [`goals`]. The most
//! important ones are the server's CPU times, because elapsed time also depends on the generator if both share a
//! machine. [`compare`] alternates between two servers, [`report`] prints the results, and [`page`] publishes them.

mod account;
mod certificates;
mod compare;
mod database;
mod figures;
mod goals;
mod load;
mod origin;
mod page;
mod report;
mod rows;
mod sweep;
mod target;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Parser, Subcommand, ValueEnum};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

use crate::compare::{Run, Servers};
use crate::origin::Origin;
use crate::rows::{ROWS, Row, Size, large};
use crate::target::Setup;

/// Measures the performance and resource usage of etcd v3 servers
#[derive(Parser)]
#[command(name = "stentor-bench", version, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[arg(required = true)]
    suite: Option<Suite>,
    /// Rows to run instead of those of the suite; the command `list` describes them
    #[arg(value_parser = PossibleValuesParser::new(ROWS.iter().map(|row| row.name)).try_map(|name| Row::named(&name)))]
    rows: Vec<&'static Row>,
    #[command(flatten)]
    servers: Servers,
    /// Rounds of each row; the median is reported [default: 3 for `headline` and `full`, otherwise 1]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Commit of Stentor's binary, shown in the report
    #[arg(long)]
    commit: Option<String>,
    /// Also write the results to this JSON file, after each row
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Save the figures of `headline` in this clone after each row, and update its documents at the end
    #[arg(long, value_name = "ROOT", requires_all = ["peer", "commit"], conflicts_with_all = ["rows", "rounds", "json"])]
    docs: Option<PathBuf>,
    /// Size of the loads, instead of that of the suite
    #[arg(long)]
    size: Option<Size>,
}

#[derive(Subcommand)]
enum Command {
    /// Measure operations on a whole store of millions of keys, and sustained writes to it
    Large(large::Options),
    /// Search for loads under which the server fails, or is slower than the peer
    Sweep(sweep::Options),
    /// Describe the rows, and the cells of the sweep
    List,
    /// Update the documents of a clone from its saved figures, without measuring
    Render { root: PathBuf },
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Suite {
    /// Most goals of a single member, at small sizes
    Quick,
    /// The rows of docs/reference/benchmarks.md, at full size
    Headline,
    /// The rows on PostgreSQL, at full size
    Postgres,
    /// All rows except those on PostgreSQL, at full size
    Full,
}

impl Suite {
    fn includes(self, row: &Row) -> bool {
        match self {
            Suite::Quick => row.is_quick,
            Suite::Headline => page::figures_of(row).next().is_some(),
            Suite::Postgres => row.setup == Setup::Postgres,
            Suite::Full => row.setup != Setup::Postgres,
        }
    }
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    ensure!(cfg!(target_os = "linux"), "the benchmark needs Linux: it reads CPU time and memory from /proc");
    // Thousands of connections exceed the usual limit. The servers inherit the new one.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    load::block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        // Dropping the run kills its servers and removes their data.
        tokio::select! {
            result = run(&cli) => result,
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
            _ = hangup.recv() => bail!("the terminal was closed"),
        }
    })
}

async fn run(cli: &Cli) -> Result<()> {
    match &cli.command {
        Some(Command::Large(options)) => return large::run(options).await,
        Some(Command::Sweep(options)) => return sweep::run(options).await,
        Some(Command::Render { root }) => return page::render(root),
        Some(Command::List) => {
            ROWS.iter().for_each(|row| println!("{:<24}{}", row.name, row.load));
            sweep::list();
            return Ok(());
        }
        None => {}
    }
    let suite = cli.suite.context("choose a suite")?;
    ensure!(suite == Suite::Headline || cli.docs.is_none(), "the documents show only the suite `headline`");
    let size = cli.size.unwrap_or(if suite == Suite::Quick { Size::Quick } else { Size::Full });
    let rounds = cli.rounds.unwrap_or(if matches!(suite, Suite::Headline | Suite::Full) { 3 } else { 1 });
    let of_suite = || ROWS.iter().filter(|row| suite.includes(row)).collect();
    let origin = Origin::here(cli.commit.clone(), cli.servers.describe_peers()?)?;
    println!("{origin}");
    let json = cli.docs.as_ref().map(|root| root.join(page::FIGURES)).or(cli.json.clone());
    let mut run = Run { origin, size, outcomes: Vec::new() };
    for row in if cli.rows.is_empty() { of_suite() } else { cli.rows.clone() } {
        let outcome = cli.servers.compare(row, size, rounds).await;
        println!("\n{}\n{}", row.name, report::figures(&outcome).aligned());
        outcome.failures.iter().chain(&outcome.remarks).for_each(|note| println!("  {note}"));
        run.outcomes.push(outcome);
        if let Some(path) = &json {
            report::write(path, &(serde_json::to_string(&run)? + "\n"))?;
        }
    }
    println!("\n{}", report::goals(&run.outcomes, size)?.aligned());
    cli.docs.iter().try_for_each(|root| page::render(root))?;
    let failed: Vec<_> = run.outcomes.iter().filter(|outcome| !outcome.failures.is_empty()).map(|o| &*o.row).collect();
    ensure!(failed.is_empty(), "rounds of these rows have failed: {}", failed.join(", "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_servers_need_named_rows() {
        let parse = |line: &str| Cli::try_parse_from(format!("stentor-bench {line}").split(' '));
        assert_eq!(parse("quick get page --endpoint 127.0.0.1:1").unwrap().rows.len(), 2);
        assert!(parse("headline --server a --peer b --docs c --commit d").is_ok());
        assert!(parse("headline get --server a --peer b --docs c --commit d").is_err());
        assert!(parse("postgres --server a --kine b").is_ok());
        assert!(parse("large restart --server a --keys 1M").is_ok());
        for line in ["large", "quick --endpoint 127.0.0.1:1", "quick", "quick nothing --server a"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}

//! Generates the results in docs/reference/benchmarks.md and README.md from the saved figures of several runs.

mod chart;
mod names;
mod readme;

use std::cmp::Ordering;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use self::FigureKind::{Cpu, Failures, Machine, Mean, Median, Memory, P99, Pause, Rate, Time};
use crate::Suite;
use crate::account::STOLEN;
use crate::driver::{RowOutcome, SuiteRun};
use crate::figures::{Figure, Unit};
use crate::report::{Table, read, with_generated_part, write};
use crate::rows::{ROWS, Row};

const PAGE: &str = "docs/reference/benchmarks.md";
/// The suites that the documents show, with their commands and files. Each can be measured without the others.
/// If several files have a row, the first one counts.
const SUITES: [(Suite, &str, &str); 6] = [
    (
        Suite::Kwok,
        "cargo xtask bench kwok",
        "docs/reference/benchmarks-kwok.json",
    ),
    (
        Suite::Fleet,
        "cargo xtask bench fleet",
        "docs/reference/benchmarks-fleet.json",
    ),
    (
        Suite::Clients,
        "cargo xtask bench clients",
        "docs/reference/benchmarks-clients.json",
    ),
    (
        Suite::Headline,
        "cargo xtask bench headline",
        "docs/reference/benchmarks.json",
    ),
    (
        Suite::Delays,
        "cargo xtask bench delays",
        "docs/reference/benchmarks-delays.json",
    ),
    (
        Suite::Stores,
        "cargo xtask bench stores",
        "docs/reference/benchmarks-stores.json",
    ),
];

/// Times that describe the load generator or the network, rather than a server.
const TIMES_OF_THE_SETUP: [&str; 2] = ["sent late", "round trip of the link"];
/// The share by which two runs of the same server can differ. A smaller difference between the servers is a tie.
const NOISE: f64 = 0.3;

/// The runs of those [`SUITES`] that have been measured, with their commands.
type Runs = [(&'static str, SuiteRun)];

#[derive(Clone, Copy, PartialEq)]
enum FigureKind {
    Cpu,
    Memory,
    Median,
    Mean,
    P99,
    Rate,
    Time,
    Pause,
    /// A count that should be zero, and therefore has no ratio.
    Failures,
    /// A time that the machine needs without a server.
    Machine,
}

impl FigureKind {
    /// Derives a kind from the unit. Returns `None` for a figure whose ratio doesn't say which server is better.
    fn of(figure: &Figure) -> Option<FigureKind> {
        let name = &figure.name;
        if TIMES_OF_THE_SETUP.iter().any(|time| name.starts_with(time)) {
            return None;
        }

        match figure.unit {
            Unit::Micros | Unit::Seconds if name.contains("CPU") => Some(Cpu),
            Unit::Micros | Unit::Seconds => Some(Time),
            Unit::PerSecond => Some(Rate),
            Unit::Bytes => Some(Memory),
            Unit::Ratio if name.starts_with("server CPUs") => Some(Cpu),
            Unit::Ratio | Unit::Count => None,
        }
    }

    /// Returns what the documents call a figure of this kind.
    fn name(self, figure: &'static str) -> &'static str {
        match self {
            Cpu => "CPU",
            Memory => "memory",
            Median => "median latency",
            Mean => "mean latency",
            P99 => "p99 latency",
            Rate => "rate",
            Time => "time",
            Pause | Failures | Machine => figure,
        }
    }
}

/// Names of figures, with their kinds.
type Shown = &'static [(FigureKind, &'static str)];

const RSS: (FigureKind, &str) = (Memory, "server RSS");
const PUTS: Shown = &[
    (Cpu, "server CPU per put"),
    RSS,
    (Median, "put p50"),
    (P99, "put p99"),
    (Rate, "puts per second"),
];
const EVENTS: Shown = &[
    (Cpu, "server CPU per event"),
    (P99, "event p99"),
    (Rate, "events per second"),
];

/// What the page always shows: a row, a label, and its figures.
#[rustfmt::skip]
const CONTENTS: &[(&str, &str, Shown)] = &[
    ("kwok", "Kubernetes with 1,000 nodes", &[(Cpu, "server CPUs"), RSS]),
    ("kwok", "Write to Kubernetes with 1,000 nodes", &[(Median, "write p50"), (P99, "write p99")]),
    ("kwok", "Starting one of 10,000 pods", &[(Cpu, "server CPU per started pod")]),
    ("kubernetes", "Model of 5,000 nodes", &[(Cpu, "server CPUs"), RSS]),
    ("kubernetes", "Write in the model of 5,000 nodes", &[(Median, "write p50"), (P99, "write p99")]),
    ("put-1", "Put, one client", PUTS),
    ("put-100", "Put, 100 clients", PUTS),
    ("cluster-put-100", "Put, three members", PUTS),
    ("put-steady", "Steady puts", &[(Cpu, "server CPUs"), (Memory, "server RSS, peak")]),
    ("uncached", "Get of 3 kB", &[(Cpu, "server CPU, uncached/gets"), (Mean, "mean latency, uncached/gets")]),
    ("uncached", "List of 150 keys", &[(Mean, "mean latency, uncached/lists")]),
    ("scattered", "List of 150 keys", &[(Cpu, "server CPU, uncached/lists")]),
    ("scattered", "Page of 5,000 keys", &[(Cpu, "server CPU, uncached/pages")]),
    ("scattered", "Replay with previous values", &[(Cpu, "server CPU, uncached/replay")]),
    ("uncached", "HashKV of 450 MB", &[(Cpu, "server CPU, uncached/hash"), (Mean, "mean latency, uncached/hash")]),
    ("uncached", "Reading a store of 450 MB", &[RSS]),
    ("megabytes", "Get of 1 MB",
        &[(Cpu, "server CPU, uncached/megabytes"), RSS, (Mean, "mean latency, uncached/megabytes")]),
    ("leases", "Renewing 600 leases, members 20 ms apart",
        &[(Cpu, "server CPU, burst/leases"), RSS, (Mean, "mean latency, burst/leases")]),
    ("fleet", "Puts that reach 5,000 agents within a second", &[(Rate, "puts per second with a p99 under 1 s")]),
    ("fleet", "Event, 5,000 agents at 5 puts/s", &[(Cpu, "server CPU per event, 5 puts/s")]),
    ("fleet", "Event, 5,000 agents at the highest rate", &[(Cpu, "server CPU per event")]),
    ("fleet", "Connection of an agent", &[(Memory, "RSS per connection")]),
    ("fleet", "Highest rate for 5,000 agents", &[(Failures, "searches ended by the generator")]),
    ("fleet-single", "Single event, 5,000 agents", &[(Cpu, "server CPU per event")]),
    ("fleet-go", "Single event, 2,000 agents in Go", &[(Cpu, "server CPU per event")]),
    ("fleet-go", "Single event, 2,000 agents in Go with static windows", &[(Cpu, "server CPU per event, static windows")]),
    ("fleet-relays", "Put at the source, 50 relayed agents", &[(Cpu, "source CPU per put, small fleet")]),
    ("fleet-relays", "Put at the source, 5,000 relayed agents", &[(Cpu, "source CPU per put, whole fleet")]),
    ("fanout-key", "Event, 1,000 watchers of a key", EVENTS),
    ("fanout-frames", "Event, 1,000 watchers of a key, with a frame for each response", EVENTS),
    ("fanout-range", "Event, 10,000 watchers at full load", EVENTS),
    ("fanout-streams", "Event, 100 streams", EVENTS),
    ("fanout-streams-1000", "Event, 1,000 streams of one connection", EVENTS),
    ("fanout-connections", "Event, 1,000 streams", EVENTS),
    ("watchers", "Creating one of 200,000 watchers", &[(Cpu, "server CPU per watcher")]),
    ("watchers", "200,000 watchers", &[RSS]),
    ("catchup", "Event replayed from memory",
        &[(Cpu, "server CPU per event from memory"), (Memory, "server RSS, from memory")]),
    ("catchup", "Event replayed from disk",
        &[(Cpu, "server CPU per event from disk"), (Memory, "server RSS, from disk")]),
    ("catchup-far", "Event of 200,000 replayed from memory",
        &[(Cpu, "server CPU per event from memory"), (Rate, "events per second from memory")]),
    ("catchup-far", "Event of 200,000 replayed from disk",
        &[(Cpu, "server CPU per event from disk"), (Rate, "events per second from disk")]),
    ("resume", "500 quiet watchers resume", &[(Cpu, "server CPU, 500 agents from spread revisions")]),
    ("resume", "Event, 1,000 busy watchers resume", &[(Cpu, "server CPU per event, 1,000 busy agents")]),
    ("cloud", "Event on a cloud disk (10 ms)", &[(Median, "event p50")]),
    ("cloud", "Get on a cloud disk", &[(Median, "get p50")]),
    ("cloud", "Renewal of a lease on a cloud disk", &[(Median, "renewal p50")]),
    ("stall-500", "Syncs of 500 ms", &[(Failures, "sessions lost")]),
    ("stall-800", "Syncs of 800 ms", &[(Failures, "sessions lost")]),
    ("far-flood", "Get beside a flood, members 80 ms apart", &[(Median, "get p50")]),
    ("far-flood", "Flood, members 80 ms apart",
        &[(Rate, "puts per second"), (Failures, "sessions lost"), (Failures, "failed puts"), (Failures, "failed gets")]),
    ("far-puts", "Put, members 80 ms apart", &[(Rate, "puts per second")]),
    ("far-snapshot", "Snapshot of 100 MB, 80 ms away", &[(Time, "time to catch up")]),
    ("far-client", "Put of 1 MB, 80 ms away", &[(Median, "large put p50")]),
    ("backlog", "Leader of a returning follower",
        &[(Pause, "longest pause of writes"), (Memory, "leader RSS, peak"), (Failures, "elections")]),
    ("store", "Backup of a million keys", &[(Time, "backup")]),
    ("store", "Restore of a million keys", &[(Time, "restore")]),
    ("store", "New member with a million keys", &[(Time, "new member")]),
    ("store", "Compaction of 500,000 deleted keys", &[(Cpu, "server CPU, compaction")]),
    ("store", "Put during a backup of a million keys", &[(P99, "backup: put p99")]),
    ("store", "Put while a member with a million keys joins", &[(P99, "new member: put p99")]),
    ("store", "Put during a compaction of 500,000 deleted keys", &[(P99, "compaction: put p99")]),
    ("store", "A million keys",
        &[(Failures, "backup: failed puts"), (Failures, "new member: failed puts"), (Failures, "compaction: failed puts")]),
    ("store-machine", "A million values of 1 KiB", &[(Machine, "hashing with SHA-256"), (Machine, "copying with a sync")]),
    ("store-hash", "HashKV of 150,000 keys", &[(Cpu, "server CPU, HashKV")]),
    ("store-hash", "Compaction of 150,000 keys, none replaced", &[(Cpu, "server CPU, first compaction")]),
    ("store-hash", "Compaction of 150,000 keys, a third replaced", &[(Cpu, "server CPU, compaction")]),
    ("store-crowded", "Backup on a busy core", &[(Time, "backup")]),
    ("store-crowded", "New member on a busy core", &[(Time, "new member")]),
    ("store-lists", "2,000 lists by Go's client", &[(Cpu, "server CPU, lists by Go's client")]),
];

/// Returns the names of the figures of a row that the page always shows.
pub(crate) fn figures_of(row: &Row) -> impl Iterator<Item = &'static str> {
    CONTENTS
        .iter()
        .filter(|(name, ..)| *name == row.name)
        .flat_map(|(_, _, shown)| *shown)
        .map(|(_, name)| *name)
}

/// The result of comparing one of Stentor's figures with that of etcd.
#[derive(Clone, Copy, PartialEq)]
enum Verdict {
    Worse,
    Tie,
    Better,
}

/// A figure of both servers.
struct Line<'a> {
    row: &'static str,
    label: String,
    kind: FigureKind,
    figures: [Option<&'a Figure>; 2],
}

impl Line<'_> {
    /// Returns a ratio that is above 1 if Stentor is worse, or `None` if a server has failed.
    fn ratio(&self) -> Option<f64> {
        let [ours, theirs] = self.figures;
        let ratio = ours?.value / theirs?.value;
        Some(if self.kind == Rate {
            ratio.recip()
        } else {
            ratio
        })
    }

    fn compare_ratios(&self, other: &Self) -> Ordering {
        f64::total_cmp(&self.ratio().unwrap_or(0.0), &other.ratio().unwrap_or(0.0))
    }

    /// Returns `None` if a server has failed.
    fn verdict(&self) -> Option<Verdict> {
        let ratio = self.ratio()?;
        Some(if ratio >= 1.0 + NOISE {
            Verdict::Worse
        } else if ratio.recip() >= 1.0 + NOISE {
            Verdict::Better
        } else {
            Verdict::Tie
        })
    }

    fn is_stentor_worse(&self) -> bool {
        self.verdict() == Some(Verdict::Worse)
    }

    /// Compares the servers in words, such as "2.6 times less CPU". Returns `None` if a server has failed.
    fn result(&self) -> Option<String> {
        let ratio = self.ratio()?;
        let times = Unit::Ratio.round(ratio.max(ratio.recip()), None) + " times";
        Some(match (self.kind, self.verdict()?) {
            (_, Verdict::Tie) => "about the same".to_owned(),
            (Cpu, Verdict::Better) => format!("{times} less CPU"),
            (Cpu, Verdict::Worse) => format!("{times} as much CPU"),
            (Memory, Verdict::Better) => format!("{times} less memory"),
            (Memory, Verdict::Worse) => format!("{times} as much memory"),
            (_, Verdict::Better) => format!("{times} as fast"),
            (_, Verdict::Worse) => format!("etcd is {times} as fast"),
        })
    }

    /// Returns the figures of Stentor and etcd with their units.
    fn values(&self, spread: SpreadDisplay) -> [String; 2] {
        self.figures.map(|figure| table_cell(figure, spread))
    }
}

fn find_outcome<'a>(runs: &'a Runs, row: &str) -> Option<&'a RowOutcome> {
    let mut outcomes = runs.iter().flat_map(|(_, run)| &run.outcomes);
    outcomes.find(|outcome| outcome.row == row)
}

/// Returns the lines that [`CONTENTS`] lists.
fn chosen_lines(runs: &Runs) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    for (row, label, shown) in CONTENTS {
        let Some(outcome) = find_outcome(runs, row) else {
            continue;
        };
        for &(kind, name) in *shown {
            let figures = [outcome.server.find(name), outcome.peer.find(name)];
            lines.push(Line {
                row,
                label: format!("{label}: {}", kind.name(name)),
                kind,
                figures,
            });
        }
    }
    lines
}

/// Returns a line for each saved figure of a row by which the servers can be compared.
fn saved_lines<'a>(row: &'static str, outcome: &'a RowOutcome) -> impl Iterator<Item = Line<'a>> {
    outcome.server.0.iter().filter_map(move |ours| {
        Some(Line {
            row,
            label: format!("{}: {}", names::of_load(row)?, names::of_figure(&ours.name)),
            kind: FigureKind::of(ours)?,
            figures: [Some(ours), outcome.peer.find(&ours.name)],
        })
    })
}

/// Adds Stentor's greatest loss in each row unless `lines` has it, so that the choice in [`CONTENTS`] can't hide it.
fn add_greatest_losses<'a>(lines: &mut Vec<Line<'a>>, runs: &'a Runs) {
    for row in ROWS {
        let Some(outcome) = find_outcome(runs, row.name) else {
            continue;
        };

        let worst_shown = lines
            .iter()
            .filter(|line| line.row == row.name)
            .filter_map(Line::ratio)
            .fold(1.0, f64::max);
        let greatest_loss = saved_lines(row.name, outcome)
            .filter(|line| line.ratio() > Some(worst_shown))
            .max_by(Line::compare_ratios);
        lines.extend(greatest_loss);
    }
}

/// Whether a table shows the lowest and highest value of all rounds.
#[derive(Clone, Copy)]
enum SpreadDisplay {
    Shown,
    Hidden,
}

fn table_cell(figure: Option<&Figure>, spread: SpreadDisplay) -> String {
    let Some(figure) = figure else {
        return "no result".into();
    };

    let spread = match spread {
        SpreadDisplay::Shown => figure.spread,
        SpreadDisplay::Hidden => None,
    };
    let suffix = match figure.unit {
        Unit::Ratio => " cores",
        _ => "",
    };
    figure.unit.round(figure.value, spread) + suffix
}

fn table<'a>(lines: impl IntoIterator<Item = &'a Line<'a>>) -> String {
    let mut table = Table::new(&["Load", "Stentor", "etcd", "Result for Stentor"]);
    for line in lines {
        let [ours, theirs] = line.values(SpreadDisplay::Shown);
        let result = line.result().unwrap_or_default();
        table.0.push(vec![line.label.clone(), ours, theirs, result]);
    }
    table.markdown()
}

fn table_of_ties<'a>(lines: impl IntoIterator<Item = &'a Line<'a>>) -> String {
    let mut table = Table::new(&["Load", "Stentor", "etcd"]);
    for line in lines {
        let [ours, theirs] = line.values(SpreadDisplay::Shown);
        table.0.push(vec![line.label.clone(), ours, theirs]);
    }
    table.markdown()
}

fn table_of_failures(lines: &[Line<'_>]) -> String {
    let mut table = Table::new(&["Load", "Stentor", "etcd"]);
    for line in lines {
        let [ours, theirs] = line
            .figures
            .map(|figure| figure.map_or("no result".into(), Figure::to_string));
        table.0.push(vec![line.label.clone(), ours, theirs]);
    }
    table.markdown()
}

fn table_of_machine(lines: &[&Line<'_>]) -> String {
    let mut table = Table::new(&["Work", "Time"]);
    for line in lines {
        let time = table_cell(line.figures[0], SpreadDisplay::Shown);
        table.0.push(vec![line.label.clone(), time]);
    }
    table.markdown()
}

/// Returns the highest share of CPU time that the host has taken in any round.
fn max_stolen_share(run: &SuiteRun) -> f64 {
    run.outcomes
        .iter()
        .flat_map(|outcome| [&outcome.server, &outcome.peer])
        .filter_map(|figures| figures.find(STOLEN))
        .map(|figure| figure.spread.map_or(figure.value, |[_, high]| high))
        .fold(0.0, f64::max)
}

/// Says where and when a run was measured, and lists its errors.
fn describe(command: &str, run: &SuiteRun) -> String {
    let stolen = max_stolen_share(run);
    let mut text = format!(
        "Measured with `{command}` on {}. The machine's host took at most {} % of the CPU time in any round.\n",
        run.origin,
        Unit::Ratio.round(stolen * 100.0, None)
    );

    for outcome in &run.outcomes {
        // Further lines may be the log of a failed server.
        let notes = outcome
            .failures
            .iter()
            .chain(&outcome.remarks)
            .filter_map(|note| note.lines().next());
        text.extend(notes.map(|note| format!("\nError in `{}`, {note}\n", outcome.row)));
    }
    text
}

/// Sorts lines by their ratios, beginning with the worst for Stentor.
fn worst_first<'a>(lines: &'a [Line<'a>]) -> Vec<&'a Line<'a>> {
    let mut ranked: Vec<_> = lines.iter().collect();
    ranked.sort_by(|a, b| b.compare_ratios(a));
    ranked
}

/// Returns the generated part of the page.
fn page_part(runs: &Runs) -> String {
    let (failures, mut lines): (Vec<_>, Vec<_>) = chosen_lines(runs)
        .into_iter()
        .partition(|line| line.kind == Failures);
    add_greatest_losses(&mut lines, runs);

    let descriptions: Vec<_> = runs
        .iter()
        .map(|(command, run)| describe(command, run))
        .collect();
    let mut page = descriptions.join("\n");
    page += &comparison_sections(&lines);

    if !failures.is_empty() {
        page += "\n## Failures under stress\n\n";
        page += &table_of_failures(&failures);
    }

    let (of_machine, not_compared): (Vec<_>, Vec<_>) = lines
        .iter()
        .filter(|line| line.ratio().is_none())
        .partition(|line| line.kind == Machine);
    if !of_machine.is_empty() {
        page += "\n## The machine without a server\n\n";
        page += &table_of_machine(&of_machine);
    }

    if !not_compared.is_empty() {
        page += "\n## Not compared\n\n";
        page += &table(not_compared);
    }

    page += "\n## The loads\n\n";
    for row in ROWS {
        if let Some(name) = names::of_load(row.name)
            && find_outcome(runs, row.name).is_some()
        {
            page += &format!("- **{name}** (`{}`): {}.\n", row.name, row.load);
        }
    }
    page
}

/// Returns the sections that say where Stentor is worse, where the servers tie, and where it is better.
fn comparison_sections(lines: &[Line<'_>]) -> String {
    let mut text = String::from("\n## Where Stentor is worse\n\n");
    let worse = worst_first(lines)
        .into_iter()
        .filter(|line| line.is_stentor_worse());
    text += &table(worse);

    text += &format!(
        "\n## Ties\n\nTwo runs can differ by {:.0} %, so a smaller difference counts as a tie, whichever server is ahead.\n\n",
        NOISE * 100.0
    );
    let ties = worst_first(lines)
        .into_iter()
        .filter(|line| line.verdict() == Some(Verdict::Tie));
    text += &table_of_ties(ties);

    text += "\n## Where Stentor is better\n";
    for (title, kinds) in [
        ("Server CPU", &[Cpu][..]),
        ("Memory", &[Memory]),
        (
            "Latency and throughput",
            &[Median, Mean, P99, Rate, Time, Pause],
        ),
    ] {
        let better = lines
            .iter()
            .filter(|line| kinds.contains(&line.kind) && line.verdict() == Some(Verdict::Better));
        text += &format!("\n### {title}\n\n{}", table(better));
    }
    text
}

/// Returns the file of a clone in which the figures of a suite are saved.
pub(crate) fn saved(root: &Path, suite: Suite) -> Result<PathBuf> {
    let shown = SUITES.iter().find(|(shown, ..)| *shown == suite);
    Ok(root.join(
        shown
            .context("the documents show only the suites `headline`, `fleet`, `clients`, `kwok`, `delays` and `stores`")?
            .2,
    ))
}

fn load(root: &Path) -> Result<Vec<(&'static str, SuiteRun)>> {
    let mut runs = Vec::new();
    for (_, command, file) in SUITES
        .into_iter()
        .filter(|(.., file)| root.join(file).exists())
    {
        let run = serde_json::from_str(&read(root.join(file))?)
            .with_context(|| format!("{file} is invalid"))?;
        runs.push((command, run));
    }
    ensure!(!runs.is_empty(), "{} has no saved figures", root.display());
    Ok(runs)
}

/// Returns the path and the new text of the page, the README and its chart.
fn documents(root: &Path, runs: &Runs) -> Result<[(PathBuf, String); 3]> {
    let page = with_generated_part(&root.join(PAGE), &page_part(runs))?;
    let readme = with_generated_part(&root.join(readme::PATH), &readme::part(runs))?;
    let chart = chart::draw(&readme::charted_lines(runs))?;

    Ok([
        (root.join(PAGE), page),
        (root.join(readme::PATH), readme),
        (root.join(chart::PATH), chart),
    ])
}

/// Updates the documents of a clone from its saved figures.
pub(crate) fn render(root: &Path) -> Result<()> {
    for (path, text) in documents(root, &load(root)?)? {
        write(&path, &text)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::Figures;
    use crate::origin::Origin;
    use crate::size::Size;

    const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");

    /// Returns a run of one row, from the name, the unit, Stentor's value and etcd's value of each figure.
    fn run_of(row: &str, figures: &[(&str, Unit, f64, f64)]) -> [(&'static str, SuiteRun); 1] {
        let mut outcome = RowOutcome {
            row: row.into(),
            ..RowOutcome::default()
        };
        for &(name, unit, ours, theirs) in figures {
            outcome.server.push(name, unit, ours);
            outcome.peer.push(name, unit, theirs);
        }
        let run = SuiteRun {
            origin: Origin::default(),
            size: Size::Full,
            outcomes: vec![outcome],
        };
        [("measure", run)]
    }

    #[test]
    fn the_documents_show_the_saved_figures() {
        let root = Path::new(ROOT);
        let runs = load(root).unwrap();
        for (path, text) in documents(root, &runs).unwrap() {
            stentor_harness::assert_current(&path, &text);
        }

        let charted = readme::charted_lines(&runs);
        assert_eq!(charted.len(), readme::CHARTED.len());
        assert!(
            charted.last().unwrap().is_stentor_worse(),
            "the README says that the chart ends with a loss"
        );
        assert!(readme::flood(&runs).is_some());

        for (command, run) in &runs {
            let (suite, _, file) = SUITES.iter().find(|suite| suite.1 == *command).unwrap();
            let mut rows = ROWS.iter().filter(|row| suite.includes(row));
            let is_complete =
                rows.all(|row| run.outcomes.iter().any(|outcome| outcome.row == row.name));
            assert!(
                is_complete && run.size == Size::Full,
                "{file} must come from a whole run of `{command}`"
            );
        }
    }

    /// The next measurement can make any of them the worst of its row.
    #[test]
    fn every_saved_figure_has_a_plain_label() {
        let runs = load(Path::new(ROOT)).unwrap();
        for row in ROWS {
            let Some(outcome) = find_outcome(&runs, row.name) else {
                continue;
            };
            for Line { label, .. } in saved_lines(row.name, outcome) {
                let words = label.replace("puts/s", "");
                let has_code = ["`", "/", "RSS", "p50", "CPUs"]
                    .iter()
                    .any(|code| words.contains(code));
                assert!(!has_code, "{label}");
            }
        }
    }

    #[test]
    fn differences_within_the_noise_are_ties_on_both_sides() {
        let page = page_part(&run_of(
            "put-1",
            &[
                ("server CPU per put", Unit::Micros, 14.0, 10.0),
                ("put p50", Unit::Micros, 12.0, 10.0),
                ("puts per second", Unit::PerSecond, 10.0, 11.0),
                ("put p99", Unit::Micros, 10.0, 12.0),
                ("server RSS", Unit::Bytes, 10.0, 14.0),
            ],
        ));

        let order = [
            "## Where Stentor is worse",
            ": CPU | 14 µs | 10 µs | 1.4 times as much CPU |\n",
            "## Ties",
            ": median latency | 12 µs | 10 µs |\n",
            ": rate | 10/s | 11/s |\n",
            ": p99 latency | 10 µs | 12 µs |\n",
            "## Where Stentor is better",
            ": memory | 10 B | 14 B | 1.4 times less memory |\n",
        ];
        assert!(order.map(|text| page.find(text).expect(text)).is_sorted());
        assert_eq!(page.matches("| Put, one client: ").count(), 5, "{page}");
    }

    #[test]
    fn the_readme_gives_the_latency_of_events_at_full_load_and_at_equal_rates() {
        let readme = readme::part(&run_of(
            "fanout-connections",
            &[
                ("puts per second", Unit::PerSecond, 90.0, 20.0),
                ("event p99, at full load", Unit::Micros, 80.0, 30.0),
                (
                    "puts per second, at equal rates",
                    Unit::PerSecond,
                    10.0,
                    10.0,
                ),
                ("event p99", Unit::Micros, 40.0, 50.0),
            ],
        ));

        let readme = readme.replace('\n', " ");
        for text in [
            "Stentor takes 90 writes a second, and etcd 20.",
            "within 80 µs with Stentor, and within 30 µs with etcd.",
            "both get 10 writes a second, those times are 40 µs with Stentor and 50 µs with etcd.",
        ] {
            assert!(readme.contains(text), "{readme}");
        }
    }

    #[test]
    fn counts_of_failures_are_shown_without_a_ratio() {
        let [server, peer] = [1.0, 0.0].map(|lost| {
            let mut figures = Figures::default();
            figures.push("sessions lost", Unit::Count, lost);
            figures.push("get p50", Unit::Micros, 5.0);
            figures
        });
        let outcomes = vec![RowOutcome {
            row: "far-flood".into(),
            server,
            peer,
            ..RowOutcome::default()
        }];
        let run = SuiteRun {
            origin: Origin::default(),
            size: Size::Full,
            outcomes,
        };

        let page = page_part(&[("measure", run)]);
        assert!(page.contains(": sessions lost | 1 | 0 |\n"), "{page}");
        assert!(page.contains("| 5.0 µs | 5.0 µs |\n"), "{page}");
    }

    #[test]
    fn times_of_the_machine_are_shown_without_a_peer() {
        let mut outcome = RowOutcome {
            row: "store-machine".into(),
            ..RowOutcome::default()
        };
        outcome
            .server
            .push("hashing with SHA-256", Unit::Seconds, 3.9);
        let run = SuiteRun {
            origin: Origin::default(),
            size: Size::Full,
            outcomes: vec![outcome],
        };

        let page = page_part(&[("measure", run)]);
        assert!(
            page.contains(": hashing with SHA-256 | 3.9 s |\n"),
            "{page}"
        );
        assert!(!page.contains("Not compared"), "{page}");
    }

    #[test]
    fn the_worst_figure_is_shown_even_if_nobody_chose_it() {
        let mut outcome = RowOutcome {
            row: "put-1".into(),
            ..RowOutcome::default()
        };
        for (name, unit, ours) in [
            ("put p50", Unit::Micros, 2.0),
            ("put p90", Unit::Micros, 3.0),
            ("put p99, at full load", Unit::Micros, 7.0),
            ("puts per second", Unit::PerSecond, 0.2),
            // These are higher still, but none is a loss.
            ("gets per second", Unit::PerSecond, 9.0),
            ("responses", Unit::Count, 9.0),
            ("generator CPUs", Unit::Ratio, 9.0),
            ("sent late p99", Unit::Micros, 9.0),
        ] {
            outcome.server.push(name, unit, ours);
            outcome.peer.push(name, unit, 1.0);
        }
        let run = SuiteRun {
            origin: Origin::default(),
            size: Size::Full,
            outcomes: vec![outcome],
        };

        let runs = [("measure", run)];

        let page = page_part(&runs);
        let worst = "| Put, one client: p99 latency of puts, at full load | 7.0 µs | 1.0 µs | etcd is 7.0 times as fast |\n";
        assert!(page.contains(worst), "{page}");

        // The README compares only figures that were measured under equal loads.
        let readme = readme::part(&runs);
        assert!(readme.contains("3.0 times as much time"), "{readme}");
    }

    #[test]
    fn losses_and_failures_are_shown() {
        let [server, peer] = [[2.0, 9.0, 20.0], [1.0; 3]].map(|values| {
            let mut figures = Figures::default();
            for (name, value) in ["put p50", "put p99", "puts per second"]
                .into_iter()
                .zip(values)
            {
                figures.push(name, Unit::Count, value);
            }
            figures
        });

        let failures = vec!["it broke\nits log".into()];
        let outcomes = vec![RowOutcome {
            row: "put-1".into(),
            server,
            peer,
            failures,
            remarks: Vec::new(),
        }];
        let run = SuiteRun {
            origin: Origin::default(),
            size: Size::Full,
            outcomes,
        };

        let page = page_part(&[("measure", run)]);
        let order = [
            "it broke",
            "is worse",
            "etcd is 9.0 times as fast",
            "etcd is 2.0 times as fast",
            "is better",
            "| 20 times as fast",
            "no result",
        ];
        assert!(
            order.map(|text| page.find(text).unwrap()).is_sorted() && !page.contains("its log"),
            "{page}"
        );
    }
}

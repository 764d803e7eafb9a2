//! Runs the steps of `cargo xtask test`, and adds up their results.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::machine;

/// The results so far. A failed test doesn't keep later steps from running.
pub(super) struct Report {
    steps: Vec<Step>,
    totals: Totals,
    /// Has a line for each test that returned early and thus looks passed: see `stentor_harness::skip`.
    skips_file: PathBuf,
}

struct Step {
    name: &'static str,
    seconds: u64,
    passed: bool,
}

#[derive(Debug, Default, PartialEq)]
struct Totals {
    passed: usize,
    failed: usize,
    ignored: usize,
}

impl Report {
    pub(super) fn new() -> Result<Report> {
        let skips_file = std::env::temp_dir().join(format!("stentor-skips-{}", std::process::id()));
        std::fs::write(&skips_file, "")
            .with_context(|| format!("cannot create {}", skips_file.display()))?;
        Ok(Report {
            steps: Vec::new(),
            totals: Totals::default(),
            skips_file,
        })
    }

    pub(super) fn skips_file(&self) -> &Path {
        &self.skips_file
    }

    /// Runs a step that all later steps depend on.
    pub(super) fn prepare<T>(
        &mut self,
        name: &'static str,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let start = begin(name);
        let result = work().with_context(|| format!("step failed: {name}"))?;
        self.end(name, start, true);
        Ok(result)
    }

    /// Runs cargo's or nextest's test runner, and counts its tests.
    pub(super) fn run_tests(&mut self, name: &'static str, command: &mut Command) -> Result<()> {
        let start = begin(name);
        let (output, writer) = std::io::pipe()?;
        let child = command.stdout(writer.try_clone()?).stderr(writer).spawn();
        let mut child =
            child.with_context(|| format!("cannot start {}", machine::show(command)))?;
        // The output ends only when the command has dropped its ends of the pipe too.
        command.stdout(std::io::stdout()).stderr(std::io::stderr());
        let mut totals = Totals::default();
        let is_nextest = command.get_args().any(|word| word == "nextest");
        for line in BufReader::new(output).split(b'\n') {
            let line = line?;
            let line = String::from_utf8_lossy(&line);
            println!("{line}");
            totals.add(closing_figures(&line, is_nextest).unwrap_or_default());
        }
        let passed = child.wait()?.success();
        self.totals.passed += totals.passed;
        self.totals.ignored += totals.ignored;
        // A test program that crashes prints no closing line.
        self.totals.failed += totals.failed.max(usize::from(!passed));
        self.end(name, start, passed);
        Ok(())
    }

    /// Runs a program that counts as one test.
    pub(super) fn run_program(&mut self, name: &'static str, command: &mut Command) -> Result<()> {
        let start = begin(name);
        let passed = command
            .status()
            .with_context(|| format!("cannot start {}", machine::show(command)))?
            .success();
        *if passed {
            &mut self.totals.passed
        } else {
            &mut self.totals.failed
        } += 1;
        self.end(name, start, passed);
        Ok(())
    }

    /// Counts a program that can't run as one skipped test.
    pub(super) fn skip(&mut self, name: &str, reason: &str) -> Result<()> {
        self.totals.passed += 1;
        Ok(writeln!(
            std::fs::File::options()
                .append(true)
                .open(&self.skips_file)?,
            "{name}: {reason}"
        )?)
    }

    fn end(&mut self, name: &'static str, start: Instant, passed: bool) {
        self.steps.push(Step {
            name,
            seconds: start.elapsed().as_secs(),
            passed,
        });
    }

    /// Prints the summary. Its last line has the totals, and what was `left_to_ci` if this tier leaves something.
    pub(super) fn finish(self, left_to_ci: Option<&str>) -> Result<()> {
        println!("\n==> summary");
        for Step {
            name,
            seconds,
            passed,
        } in &self.steps
        {
            println!(
                "{seconds:>6} s  {name}{}",
                if *passed { "" } else { ": FAILED" }
            );
        }
        let skips = std::fs::read_to_string(&self.skips_file)?;
        let skips: BTreeSet<&str> = skips.lines().collect();
        let Totals {
            passed,
            failed,
            ignored,
        } = self.totals;
        let passed = passed.saturating_sub(skips.len());
        let mut totals = format!(
            "{passed} passed, {failed} failed, {} skipped",
            ignored + skips.len()
        );
        match left_to_ci {
            Some(left) => {
                totals += &format!("; left to --ci: skipped tests that need other programs, {left}")
            }
            None => skips.iter().for_each(|line| println!("SKIPPED: {line}")),
        }
        ensure!(self.steps.iter().all(|step| step.passed), "{totals}");
        println!("{totals}");
        Ok(())
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.skips_file);
    }
}

fn begin(name: &str) -> Instant {
    println!("==> {name}");
    Instant::now()
}

/// Returns the figures of a runner's closing line. nextest also prints those of cargo's runner for failed tests.
fn closing_figures(line: &str, is_nextest: bool) -> Option<&str> {
    if is_nextest {
        Some(
            line.trim_start()
                .strip_prefix("Summary [")?
                .split_once(" run: ")?
                .1,
        )
    } else {
        Some(line.strip_prefix("test result: ")?.split_once(". ")?.1)
    }
}

impl Totals {
    /// Adds figures like `3 passed; 0 failed; 1 ignored`.
    fn add(&mut self, figures: &str) {
        for part in figures.split([';', ',']) {
            let mut words = part.split_whitespace();
            let Some(number) = words.next().and_then(|number| number.parse::<usize>().ok()) else {
                continue;
            };
            match words.next() {
                Some("passed") => self.passed += number,
                Some("failed" | "timed") => self.failed += number,
                Some("ignored" | "skipped") => self.ignored += number,
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closing_lines_add_up() {
        let mut totals = Totals::default();
        for (line, is_nextest) in [
            (
                "test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 9 filtered out; finished in 0.00s",
                false,
            ),
            (
                "test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out",
                true,
            ),
            (
                "     Summary [  12.5s] 8 tests run: 5 passed (1 slow), 2 failed, 1 timed out, 4 skipped",
                true,
            ),
            ("running 5 tests", false),
        ] {
            totals.add(closing_figures(line, is_nextest).unwrap_or_default());
        }
        assert_eq!(
            totals,
            Totals {
                passed: 8,
                failed: 3,
                ignored: 5
            }
        );
    }

    #[test]
    fn skipped_tests_do_not_pass_and_a_crash_fails() {
        let mut report = Report::new().unwrap();
        let script = "echo 'a: no etcd' >> $0; echo 'test result: ok. 3 passed; 0 failed'; exit 1";
        let skips = report.skips_file().to_owned();
        report
            .run_tests(
                "tests",
                Command::new("sh")
                    .args(["-c", script])
                    .arg(skips)
                    .env("LC_ALL", "C"),
            )
            .unwrap();
        assert_eq!(
            report.finish(None).unwrap_err().to_string(),
            "2 passed, 1 failed, 1 skipped"
        );
    }
}

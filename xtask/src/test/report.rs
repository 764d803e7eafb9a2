//! Runs the steps of `cargo xtask test`, and adds up their results.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::runner::{OutputLine, Runner};
use super::skips;
use crate::machine;

/// Number of passed tests after which a line of progress is printed.
const PROGRESS_INTERVAL: usize = 200;

/// The results so far. A failed test doesn't keep later steps from running.
pub(super) struct Report {
    steps: Vec<FinishedStep>,
    passed: usize,
    failed: usize,
    /// Has `NAME: REASON` for each test that was never started.
    not_started: BTreeSet<String>,
    /// Has such a line for each test that returned early and thus looks passed: see `stentor_harness::skip`.
    skips_file: PathBuf,
}

struct FinishedStep {
    name: &'static str,
    seconds: u64,
    passed: bool,
}

/// What the summary does about skipped tests.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum SkipPolicy {
    Count,
    List,
    /// Lists them, and fails for each that isn't [expected](skips).
    Strict,
}

impl Report {
    pub(super) fn new() -> Result<Report> {
        let skips_file = std::env::temp_dir().join(format!("stentor-skips-{}", std::process::id()));
        std::fs::write(&skips_file, "")
            .with_context(|| format!("cannot create {}", skips_file.display()))?;

        Ok(Report {
            steps: Vec::new(),
            passed: 0,
            failed: 0,
            not_started: BTreeSet::new(),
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
        self.end(name, start, self.failed);
        Ok(result)
    }

    /// Runs a test runner, and counts its tests.
    pub(super) fn run_tests(
        &mut self,
        name: &'static str,
        runner: Runner,
        mut command: Command,
    ) -> Result<()> {
        let start = begin(name);
        let failed_before = self.failed;

        let (output, writer) = std::io::pipe()?;
        let child = command.stdout(writer.try_clone()?).stderr(writer).spawn();
        let mut child =
            child.with_context(|| format!("cannot start {}", machine::show(&command)))?;
        // The output ends only when the command has dropped its ends of the pipe too.
        drop(command);
        let passed_before = self.passed;
        self.read_output(runner, BufReader::new(output))?;
        if self.passed == passed_before {
            self.skip(name, "no test has passed");
        }

        // A test program that crashes prints no closing line.
        if !child.wait()?.success() && self.failed == failed_before {
            self.failed += 1;
        }
        self.end(name, start, failed_before);
        Ok(())
    }

    /// Counts the tests in a runner's output, and prints progress and failures.
    fn read_output(&mut self, runner: Runner, output: impl BufRead) -> Result<()> {
        let mut passed_so_far = 0_usize;
        for line in output.split(b'\n') {
            let line = line?;
            let line = String::from_utf8_lossy(&line);

            match runner.parse(&line) {
                OutputLine::Passed => {
                    passed_so_far += 1;
                    if passed_so_far.is_multiple_of(PROGRESS_INTERVAL) {
                        println!("{passed_so_far:>12} passed so far");
                    }
                }
                OutputLine::Ignored { test } => self.skip(test, "ignored"),
                OutputLine::Closing { passed, failed } => {
                    self.passed += passed;
                    self.failed += failed;
                }
                OutputLine::Noise => {}
                OutputLine::Other => println!("{line}"),
            }
        }
        Ok(())
    }

    /// Runs a program that counts as one test.
    pub(super) fn run_program(&mut self, name: &'static str, command: &mut Command) -> Result<()> {
        let start = begin(name);
        let failed_before = self.failed;

        let status = command
            .status()
            .with_context(|| format!("cannot start {}", machine::show(command)))?;
        if status.success() {
            self.passed += 1;
        } else {
            self.failed += 1;
        }

        self.end(name, start, failed_before);
        Ok(())
    }

    /// Records a test that isn't started.
    pub(super) fn skip(&mut self, name: &str, reason: &str) {
        self.not_started.insert(format!("{name}: {reason}"));
    }

    fn end(&mut self, name: &'static str, start: Instant, failed_before: usize) {
        self.steps.push(FinishedStep {
            name,
            seconds: start.elapsed().as_secs(),
            passed: self.failed == failed_before,
        });
    }

    /// Prints the summary, and returns the totals. Fails with the totals if a test has failed, or if none has passed.
    pub(super) fn finish(self, policy: SkipPolicy) -> Result<String> {
        println!("\n==> summary");
        for step in &self.steps {
            let mark = if step.passed { "" } else { ": FAILED" };
            println!("{:>6} s  {}{mark}", step.seconds, step.name);
        }

        let returned_early = std::fs::read_to_string(&self.skips_file)?;
        let mut skips: BTreeSet<&str> = returned_early.lines().collect();
        let passed = self.passed.saturating_sub(skips.len());
        skips.extend(self.not_started.iter().map(String::as_str));

        let mut unexpected = 0;
        for line in &skips {
            if policy == SkipPolicy::Strict && !skips::is_expected(line) {
                println!("FAILED, since xtask/src/test/skips.rs doesn't allow this skip: {line}");
                unexpected += 1;
            } else if policy != SkipPolicy::Count {
                println!("SKIPPED: {line}");
            }
        }

        let failed = self.failed + unexpected;
        let skipped = skips.len() - unexpected;
        let totals = format!("{passed} passed, {failed} failed, {skipped} skipped");
        ensure!(failed == 0 && passed > 0, totals);
        Ok(totals)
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

#[cfg(test)]
mod tests {
    use super::SkipPolicy::{List, Strict};
    use super::*;

    /// Returns the totals of a runner that is the shell script `script`, with the file of skips as `$0`.
    fn totals(script: &str, policy: SkipPolicy) -> Result<String, String> {
        let mut report = Report::new().unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(report.skips_file());

        report.run_tests("tests", Runner::Cargo, shell).unwrap();
        report.finish(policy).map_err(|error| error.to_string())
    }

    #[test]
    fn crashes_unexpected_skips_and_runs_without_tests_fail() {
        let expected = "echo 'a: STENTOR_TEST_KINE is not set' >> $0";
        let unexpected = "echo 'b: no etcd' >> $0";
        let ignored = "echo 'test c ... ignored'";
        let both = format!("{expected}; {unexpected}");

        for (script, policy, result) in [
            ("exit 1", List, Err("2 passed, 1 failed, 0 skipped")),
            (expected, Strict, Ok("1 passed, 0 failed, 1 skipped")),
            (unexpected, List, Ok("1 passed, 0 failed, 1 skipped")),
            (unexpected, Strict, Err("1 passed, 1 failed, 0 skipped")),
            (ignored, Strict, Err("2 passed, 1 failed, 0 skipped")),
            (&both, List, Err("0 passed, 0 failed, 2 skipped")),
        ] {
            let script = format!("echo 'test result: ok. 2 passed; 0 failed'; {script}");
            let totals = totals(&script, policy);
            assert_eq!(
                totals.as_deref().map_err(String::as_str),
                result,
                "{script}"
            );
        }

        assert_eq!(
            totals("true", Strict).unwrap_err(),
            "0 passed, 1 failed, 0 skipped"
        );
    }
}

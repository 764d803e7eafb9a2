//! Parses the output of the programs that run tests.

/// A program that runs tests.
#[derive(Clone, Copy)]
pub(super) enum Runner {
    Cargo,
    /// Must be started with `--status-level=skip`.
    Nextest,
}

/// What a line of a runner's output says.
#[derive(Debug, PartialEq)]
pub(super) enum OutputLine<'a> {
    Passed,
    Ignored {
        test: &'a str,
    },
    /// The figures of a whole run, or of one test program.
    Closing {
        passed: usize,
        failed: usize,
    },
    /// Says nothing that is worth showing.
    Noise,
    Other,
}

impl Runner {
    pub(super) fn parse(self, line: &str) -> OutputLine<'_> {
        match self {
            Runner::Cargo => parse_cargo(line),
            // nextest repeats the output of failed tests, in which the closing lines of cargo must not count.
            Runner::Nextest => parse_nextest(line.trim_start()),
        }
    }
}

fn parse_cargo(line: &str) -> OutputLine<'_> {
    if let Some(result) = line.strip_prefix("test result: ") {
        return parse_figures(result);
    }
    if line.is_empty() || line.starts_with("running ") || line.starts_with("all doctests ran in ") {
        return OutputLine::Noise;
    }

    let test_and_status = line
        .strip_prefix("test ")
        .and_then(|rest| rest.split_once(" ... "));
    match test_and_status {
        Some((_, "ok")) => OutputLine::Passed,
        Some((test, status)) if status.starts_with("ignored") => OutputLine::Ignored { test },
        _ => OutputLine::Other,
    }
}

fn parse_nextest(line: &str) -> OutputLine<'_> {
    match line.split_once(" [") {
        Some(("PASS", _)) => OutputLine::Passed,
        Some(("SKIP", rest)) => OutputLine::Ignored {
            test: rest.rsplit(' ').next().unwrap_or(rest),
        },
        Some(("Summary", rest)) => parse_figures(rest),
        _ => OutputLine::Other,
    }
}

/// Parses text with figures like `3 passed; 0 failed`.
fn parse_figures(text: &str) -> OutputLine<'static> {
    let mut passed = 0;
    let mut failed = 0;

    let words: Vec<&str> = text.split([' ', ';', ',']).collect();
    for pair in words.windows(2) {
        match (pair[0].parse::<usize>(), pair[1]) {
            (Ok(number), "passed") => passed += number,
            (Ok(number), "failed" | "timed") => failed += number,
            _ => {}
        }
    }
    OutputLine::Closing { passed, failed }
}

#[cfg(test)]
mod tests {
    use super::OutputLine::{Closing, Ignored, Other, Passed};
    use super::*;

    #[test]
    fn lines_of_cargo_are_recognised() {
        for (line, meaning) in [
            ("test a::b ... ok", Passed),
            ("test a::b ... FAILED", Other),
            (
                "test a::b ... ignored, takes a minute",
                Ignored { test: "a::b" },
            ),
            (
                "test result: FAILED. 3 passed; 1 failed; 2 ignored; 9 filtered out",
                Closing {
                    passed: 3,
                    failed: 1,
                },
            ),
        ] {
            assert_eq!(Runner::Cargo.parse(line), meaning, "{line}");
        }
    }

    #[test]
    fn lines_of_nextest_are_recognised() {
        for (line, meaning) in [
            ("  PASS [ 0.1s] (1/8) mvcc a::b", Passed),
            ("  FAIL [ 0.1s] (2/8) mvcc a::b", Other),
            ("  SKIP [     ] (───) mvcc a::b", Ignored { test: "a::b" }),
            ("test result: FAILED. 0 passed; 1 failed", Other),
            (
                "  Summary [ 12.5s] 8 tests run: 5 passed (1 slow), 2 failed, 1 timed out",
                Closing {
                    passed: 5,
                    failed: 3,
                },
            ),
        ] {
            assert_eq!(Runner::Nextest.parse(line), meaning, "{line}");
        }
    }
}

//! Checks that the tests which docs/guarantees.md and docs/development/testing.md refer to exist.

mod endpoints;
mod links;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Numbers of etcd's issues that have a regression test here.
const ETCD_ISSUES: &[u32] = &[
    12385, 13300, 13766, 13932, 14296, 14370, 14571, 14685, 15220, 15247, 15248, 15271, 15402,
    17247, 17529, 17555, 17557, 17780, 18055, 18089, 18667, 18879, 19179, 20221, 20271, 20418,
    20590, 20693, 21174, 21378, 21667, 21682, 21736, 22139, 22264,
];

/// Advisories, and issues of other projects, that have one too.
const OTHER_REPORTS: &[&str] = &[
    "CVE-2026-33413",
    "GHSA-3wh4-j44w-pg92",
    "GHSA-6vch-q96h-7gc3",
    "GHSA-xg4h-6gfc-h4m8",
    "gazette/core 337",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn document(name: &str) -> String {
    std::fs::read_to_string(root().join("docs").join(name)).unwrap()
}

/// Collects the names and the documentation of the tests below a directory.
fn tests_below(directory: &Path, found: &mut Vec<(String, String)>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            tests_below(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.extend(tests_in(&std::fs::read_to_string(&path).unwrap()));
        }
    }
}

/// Returns the test functions in a source file with their documentation.
fn tests_in(source: &str) -> BTreeMap<String, String> {
    let mut is_test = false;
    let mut documentation = String::new();
    let mut found = BTreeMap::new();

    for line in source.lines().map(str::trim_start) {
        if let Some(text) = line.strip_prefix("///") {
            documentation.push_str(text);
        } else if line.starts_with("#[") {
            is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
        } else {
            if is_test && let Some(name) = function_name(line) {
                found.insert(name.to_owned(), std::mem::take(&mut documentation));
            }
            is_test = false;
            documentation.clear();
        }
    }
    found
}

/// Returns the name of the private function that begins in this line.
fn function_name(line: &str) -> Option<&str> {
    let line = line.strip_prefix("async ").unwrap_or(line);
    line.strip_prefix("fn ")?.split('(').next()
}

/// Returns the name and the file of each link to a test.
fn linked_tests(text: &str) -> Vec<(&str, &str)> {
    let links = text
        .split("[`")
        .skip(1)
        .filter_map(|rest| rest.split_once(')')?.0.split_once("`]("));
    links
        .filter(|(_, file)| {
            Path::new(file)
                .extension()
                .is_some_and(|extension| extension == "rs")
        })
        .collect()
}

/// Returns the texts in backticks.
fn named_in(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

#[test]
fn every_promise_names_tests_that_exist() {
    let document = document("guarantees.md");
    let promises: Vec<_> = document.split("\n- **").skip(1).collect();
    assert!(
        promises.len() > 20,
        "only {} promises were found",
        promises.len()
    );

    for promise in promises {
        let tests = linked_tests(promise);
        assert!(!tests.is_empty(), "no test is named for {promise}");
        for (name, file) in tests {
            let source =
                std::fs::read_to_string(root().join("docs").join(file)).unwrap_or_default();
            assert!(
                tests_in(&source).contains_key(name),
                "{name} is no test in {file}"
            );
        }
    }
}

#[test]
fn every_known_failure_has_a_test() {
    let mut tests = Vec::new();
    tests_below(&root().join("crates"), &mut tests);
    let mut reports: Vec<String> = ETCD_ISSUES.iter().map(u32::to_string).collect();
    reports.extend(OTHER_REPORTS.iter().copied().map(String::from));
    for report in &reports {
        let is_tested = tests
            .iter()
            .any(|(name, says)| name.contains(report) || says.contains(report));
        assert!(
            is_tested,
            "no test has {report} in its name or documentation"
        );
    }
    let claim = format!("[{} bug reports", reports.len());
    assert!(
        document("development/testing.md").contains(&claim),
        "testing.md should say {claim}"
    );
}

#[test]
fn parses_links_and_test_names() {
    assert_eq!(
        linked_tests("[`one`](a.rs), [`--flag`](b.md), [`two`](c.rs)"),
        [("one", "a.rs"), ("two", "c.rs")]
    );
    assert_eq!(named_in("`c::one`, `two`"), ["c::one", "two"]);
    let source = "/// Of 7.\n#[test]\n#[ignore]\nfn one() {}\n/// No.\nfn helper() {}\n\
                  #[tokio::test(start_paused = true)]\nasync fn two() {}\n";
    let found = tests_in(source);
    assert_eq!(
        found
            .iter()
            .map(|(name, says)| (&name[..], &says[..]))
            .collect::<Vec<_>>(),
        [("one", " Of 7."), ("two", "")]
    );
}

//! Checks that the links and paths in all Markdown files exist.

use std::fs;
use std::path::{Path, PathBuf};

use super::{named_in, root};

fn documents_below(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        if path.is_dir() && !name.starts_with('.') && name != "target" && name != "node_modules" {
            documents_below(&path, found);
        } else if name.ends_with(".md") && !path.is_symlink() {
            found.push(path);
        }
    }
}

/// Returns a document without its code blocks.
fn prose(path: &Path) -> String {
    fs::read_to_string(path)
        .unwrap()
        .split("```")
        .step_by(2)
        .collect()
}

/// Returns the anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let words = heading
        .trim_start_matches(['#', ' '])
        .to_lowercase()
        .replace(' ', "-");
    words
        .chars()
        .filter(|c| c.is_alphanumeric() || "-_".contains(*c))
        .collect()
}

fn leads_somewhere(document: &Path, link: &str) -> bool {
    let (file, wanted) = link.split_once('#').unwrap_or((link, ""));
    let path = if file.is_empty() {
        document.to_owned()
    } else {
        document.parent().unwrap().join(file)
    };
    let has_anchor = || {
        prose(&path)
            .lines()
            .any(|line| line.starts_with('#') && anchor(line) == wanted)
    };
    path.exists() && (wanted.is_empty() || has_anchor())
}

/// Returns the targets of the Markdown links that aren't URLs.
fn relative_links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once(')')?.0))
        .filter(|link| !link.contains("://"))
}

/// Returns the paths below `crates/` and `docs/` that stand in backticks.
fn repository_paths(text: &str) -> impl Iterator<Item = &str> {
    named_in(text)
        .into_iter()
        .filter(|path| path.starts_with("crates/") || path.starts_with("docs/"))
}

#[test]
fn every_link_and_path_exists() {
    let mut documents = Vec::new();
    documents_below(&root(), &mut documents);

    let mut checked = 0;
    let mut broken = Vec::new();
    for document in &documents {
        let text = prose(document);
        let name = document.strip_prefix(root()).unwrap().display();

        for link in relative_links(&text) {
            checked += 1;
            if !leads_somewhere(document, link) {
                broken.push(format!("{name}: {link}"));
            }
        }
        for path in repository_paths(&text) {
            checked += 1;
            if !root().join(path).exists() {
                broken.push(format!("{name}: {path}"));
            }
        }
    }

    assert!(checked > 100, "only {checked} links and paths were found");
    assert!(
        broken.is_empty(),
        "these don't exist:\n{}",
        broken.join("\n")
    );
}

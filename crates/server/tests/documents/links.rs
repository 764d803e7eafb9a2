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

#[test]
fn every_link_and_path_exists() {
    let mut documents = Vec::new();
    let mut checked = 0;
    let mut broken = Vec::new();
    documents_below(&root(), &mut documents);
    for document in &documents {
        let text = prose(document);
        let links = text
            .split("](")
            .skip(1)
            .filter_map(|rest| Some(rest.split_once(')')?.0));
        let links = links
            .filter(|link| !link.contains("://"))
            .map(|link| (link, leads_somewhere(document, link)));
        let paths = named_in(&text)
            .into_iter()
            .filter(|path| path.starts_with("crates/") || path.starts_with("docs/"));
        for (target, exists) in links.chain(paths.map(|path| (path, root().join(path).exists()))) {
            checked += 1;
            if !exists {
                broken.push(format!(
                    "{}: {target}",
                    document.strip_prefix(root()).unwrap().display()
                ));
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

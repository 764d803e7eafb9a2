//! Checks that each crate depends only on the layers below it.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::args::Args;
use crate::{cargo, machine};

/// A crate with the features it is built with, and the crates that it must not depend on. Features are written as
/// `tonic/server`.
struct Layer {
    package: &'static str,
    default_features: bool,
    never: &'static [&'static str],
}

/// The layers of the crates, as described in docs/design/architecture.md.
const LAYERS: &[Layer] = &[
    Layer { package: "stentor-proto", default_features: true, never: &["tonic", "tokio", "librocksdb-sys"] },
    Layer {
        package: "stentor-kv-watch",
        default_features: true,
        never: &["librocksdb-sys", "stentor-relay", "stentor-server"],
    },
    Layer { package: "stentor-mvcc", default_features: true, never: &["tonic", "tokio", "hyper", "stentor-state"] },
    Layer { package: "stentor-mvcc", default_features: false, never: &["librocksdb-sys"] },
    Layer { package: "stentor-state", default_features: true, never: &["tonic", "tokio", "hyper"] },
    Layer { package: "stentor-state", default_features: false, never: &["librocksdb-sys"] },
    Layer { package: "stentor-watch", default_features: true, never: &["tonic", "tokio", "stentor-state"] },
    Layer { package: "stentor-watch", default_features: false, never: &["librocksdb-sys"] },
    Layer {
        package: "stentor-raft",
        default_features: true,
        never: &["tonic", "tokio", "stentor-mvcc", "stentor-state", "stentor-watch"],
    },
    Layer {
        package: "stentor-transport",
        default_features: true,
        never: &["librocksdb-sys", "stentor-mvcc", "stentor-watch", "aws-lc-sys"],
    },
    Layer {
        package: "stentor-node",
        default_features: true,
        never: &["librocksdb-sys", "stentor-watch", "stentor-server", "clap", "aws-lc-sys"],
    },
    Layer { package: "stentor-journal", default_features: true, never: &["tonic", "stentor-proto", "tokio-postgres"] },
    Layer {
        package: "stentor-relay",
        default_features: true,
        never: &["librocksdb-sys", "stentor-server", "clap", "aws-lc-sys"],
    },
    Layer {
        package: "stentor-server",
        default_features: true,
        never: &["stentor-watch/store", "stentor-mvcc/simulation", "stentor-raft/simulation", "tokio-postgres/runtime"],
    },
    // In-process tests need neither the storage engine nor TLS.
    Layer { package: "stentor-server", default_features: false, never: &["librocksdb-sys", "aws-lc-sys"] },
    Layer { package: "stentor-client", default_features: true, never: STORE },
    Layer { package: "stentor-checks", default_features: true, never: STORE },
    Layer { package: "stentor-simulation", default_features: true, never: &["librocksdb-sys"] },
    // Converts snapshots, which needs the store's formats but no store.
    Layer {
        package: "stentor-cli",
        default_features: true,
        never: &["librocksdb-sys", "stentor-watch", "stentor-node", "stentor-server", "tonic/server", "tokio-postgres"],
    },
    Layer { package: "stentor-bench", default_features: true, never: STORE },
];

/// Crates that clients must not depend on.
const STORE: &[&str] = &[
    "librocksdb-sys",
    "rocksdb",
    "stentor-mvcc",
    "stentor-proto/internal",
    "stentor-state",
    "stentor-watch",
    "stentor-server",
    "tonic/server",
];

pub(crate) fn run(args: Args) -> Result<()> {
    args.finish()?;
    let faults = LAYERS.iter().map(Layer::faults).collect::<Result<Vec<_>>>()?.concat();
    ensure!(faults.is_empty(), "crates depend on more than their layer allows:\n{}", faults.join("\n"));
    println!("all crates keep to their layers");
    Ok(())
}

impl Layer {
    fn faults(&self) -> Result<Vec<String>> {
        let mut tree = cargo::cargo();
        tree.args([
            "tree",
            "--locked",
            "--edges=normal,build",
            "--prefix=none",
            "--format={p}|{f}",
            "--package",
            self.package,
        ]);
        if !self.default_features {
            tree.arg("--no-default-features");
        }
        let tree = machine::capture(&mut tree)?;
        let below = below(&tree);
        let features = if self.default_features { "" } else { " without default features" };
        let fault = |found: &&str| format!("{}{features} depends on {found}", self.package);
        Ok(self.never.iter().filter(|never| below.contains(**never)).map(fault).collect())
    }
}

/// Returns the crates of a tree, and each of their features as `crate/feature`.
fn below(tree: &str) -> BTreeSet<String> {
    let mut below = BTreeSet::new();
    for (package, features) in tree.lines().filter_map(|line| line.split_once('|')) {
        let Some(name) = package.split_whitespace().next() else { continue };
        // Repeated crates end with `(*)`.
        let features = features.split_whitespace().next().unwrap_or_default();
        below.extend(features.split(',').map(|feature| format!("{name}/{feature}")));
        below.insert(name.to_owned());
    }
    below
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_has_crates_and_their_features() {
        let below = below("a v0.1.0 (/a)|\ntonic v0.14.9|channel,codegen\nb v1.0.0 (proc-macro)| (*)\n");
        assert!(["a", "tonic", "tonic/channel", "tonic/codegen", "b"].iter().all(|found| below.contains(*found)));
        assert!(!below.contains("tonic/server"));
    }
}

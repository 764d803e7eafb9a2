//! Checks that each crate depends only on the layers below it, and that `serve` and `test` share their builds.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::args::Args;
use crate::{cargo, machine, serve, test};

/// A crate with the features it is built with, and the crates that it must not depend on. Features are written as
/// `tonic/server`.
struct Layer {
    package: &'static str,
    default_features: bool,
    never: &'static [&'static str],
}

/// The layers of the crates, as described in docs/design/architecture.md.
const LAYERS: &[Layer] = &[
    Layer {
        package: "stentor-conventions",
        default_features: true,
        never: &["prost", "tokio", "rustls"],
    },
    Layer {
        package: "stentor-proto",
        default_features: true,
        never: &["tonic", "tokio", "librocksdb-sys"],
    },
    Layer {
        package: "stentor-kv-watch",
        default_features: true,
        never: &["librocksdb-sys", "stentor-relay", "stentor-server"],
    },
    Layer {
        package: "stentor-mvcc",
        default_features: true,
        never: &["tonic", "tokio", "hyper", "stentor-state"],
    },
    Layer {
        package: "stentor-mvcc",
        default_features: false,
        never: &["librocksdb-sys"],
    },
    Layer {
        package: "stentor-state",
        default_features: true,
        never: &["tonic", "tokio", "hyper"],
    },
    Layer {
        package: "stentor-state",
        default_features: false,
        never: &["librocksdb-sys"],
    },
    Layer {
        package: "stentor-watch",
        default_features: true,
        never: &["tonic", "tokio", "stentor-state"],
    },
    Layer {
        package: "stentor-watch",
        default_features: false,
        never: &["librocksdb-sys"],
    },
    Layer {
        package: "stentor-raft",
        default_features: true,
        never: &[
            "tonic",
            "tokio",
            "stentor-mvcc",
            "stentor-state",
            "stentor-watch",
        ],
    },
    Layer {
        package: "stentor-transport",
        default_features: true,
        never: &[
            "librocksdb-sys",
            "stentor-mvcc",
            "stentor-watch",
            "aws-lc-sys",
        ],
    },
    Layer {
        package: "stentor-node",
        default_features: true,
        never: &[
            "librocksdb-sys",
            "stentor-watch",
            "stentor-server",
            "clap",
            "aws-lc-sys",
        ],
    },
    Layer {
        package: "stentor-journal",
        default_features: true,
        never: &["tonic", "stentor-proto", "tokio-postgres"],
    },
    Layer {
        package: "stentor-relay",
        default_features: true,
        never: &["librocksdb-sys", "stentor-server", "clap", "aws-lc-sys"],
    },
    Layer {
        package: "stentor-server",
        default_features: true,
        never: &[
            "stentor-watch/store",
            "stentor-mvcc/simulation",
            "stentor-raft/simulation",
            "tokio-postgres/runtime",
        ],
    },
    // In-process tests need neither the storage engine nor TLS.
    Layer {
        package: "stentor-server",
        default_features: false,
        never: &["librocksdb-sys", "aws-lc-sys"],
    },
    Layer {
        package: "stentor-client",
        default_features: true,
        never: STORE,
    },
    Layer {
        package: "stentor-python",
        default_features: true,
        never: STORE,
    },
    Layer {
        package: "stentor-checks",
        default_features: true,
        never: STORE,
    },
    Layer {
        package: "stentor-simulation",
        default_features: true,
        never: &["librocksdb-sys"],
    },
    // Converts snapshots, which needs the store's formats but no store.
    Layer {
        package: "stentor-cli",
        default_features: true,
        never: &[
            "librocksdb-sys",
            "stentor-watch",
            "stentor-node",
            "stentor-server",
            "tonic/server",
            "tokio-postgres",
        ],
    },
    Layer {
        package: "stentor-bench",
        default_features: true,
        never: STORE,
    },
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
    let faults = LAYERS
        .iter()
        .map(Layer::faults)
        .collect::<Result<Vec<_>>>()?
        .concat();
    ensure!(
        faults.is_empty(),
        "crates depend on more than their layer allows:\n{}",
        faults.join("\n")
    );
    println!("all crates keep to their layers");

    let served = tree(&[&["--edges=normal,build"], &serve::SERVER[..]].concat())?;
    // Each selected package has a tree of its own. The server's comes first.
    let served = served.split("\n\n").next().unwrap_or_default();
    let tested = tree(&test::QUICK_PACKAGES)?;
    ensure!(
        !below(&tested).contains("pyo3"),
        "the quick tests must not build the Python package"
    );

    let tested: BTreeSet<&str> = tested.lines().map(without_mark).collect();
    let unshared: BTreeSet<&str> = served
        .lines()
        .map(without_mark)
        .filter(|line| !tested.contains(line))
        .collect();
    ensure!(
        unshared.is_empty(),
        "the quick tests would compile these again with other features; add those in xtask/src/serve.rs: {unshared:#?}"
    );
    Ok(())
}

/// Returns a line with the name and the features of each crate that cargo would build with these flags.
fn tree(flags: &[&str]) -> Result<String> {
    machine::capture(
        cargo::cargo()
            .args(["tree", "--locked", "--prefix=none", "--format={p}|{f}"])
            .args(flags),
    )
}

/// Removes the mark of a repeated crate from a line of a [`tree`].
fn without_mark(line: &str) -> &str {
    line.trim_end_matches(" (*)")
}

impl Layer {
    fn faults(&self) -> Result<Vec<String>> {
        let mut flags = vec!["--edges=normal,build", "--package", self.package];
        flags.extend((!self.default_features).then_some("--no-default-features"));
        let below = below(&tree(&flags)?);
        let features = if self.default_features {
            ""
        } else {
            " without default features"
        };
        let fault = |found: &&str| format!("{}{features} depends on {found}", self.package);
        Ok(self
            .never
            .iter()
            .filter(|never| below.contains(**never))
            .map(fault)
            .collect())
    }
}

/// Returns the crates of a tree, and each of their features as `crate/feature`.
fn below(tree: &str) -> BTreeSet<String> {
    let mut below = BTreeSet::new();
    for (package, features) in tree
        .lines()
        .filter_map(|line| without_mark(line).split_once('|'))
    {
        let Some(name) = package.split_whitespace().next() else {
            continue;
        };
        below.extend(
            features
                .split(',')
                .map(|feature| format!("{name}/{feature}")),
        );
        below.insert(name.to_owned());
    }
    below
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_has_crates_and_their_features() {
        let below =
            below("a v0.1.0 (/a)|\ntonic v0.14.9|channel,codegen\nb v1.0.0 (proc-macro)| (*)\n");
        assert!(
            ["a", "tonic", "tonic/channel", "tonic/codegen", "b"]
                .iter()
                .all(|found| below.contains(*found))
        );
        assert!(!below.contains("tonic/server"));
    }
}

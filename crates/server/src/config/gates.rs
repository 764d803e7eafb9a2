//! etcd's feature gates, and the flags that stand for them in older versions of etcd.

use std::collections::BTreeMap;

use super::error::{ConfigError, usage};
use super::flags::{ALL_ALPHA, GATES_THAT_ACT, LEASE_CHECKPOINT, LEASE_CHECKPOINT_PERSIST};
use super::values::{Values, list, parse_bool};

/// Feature gates set by `--feature-gates`. If a gate is repeated, the last value is used.
#[derive(Debug)]
pub(super) struct Gates<'v>(BTreeMap<&'v str, bool>);

impl<'v> Gates<'v> {
    pub(super) fn read(
        values: &'v Values,
        warnings: &mut Vec<String>,
    ) -> Result<Gates<'v>, ConfigError> {
        let mut gates = BTreeMap::new();
        for item in list(values.text("feature-gates")) {
            let (name, value) = item.split_once('=').unwrap_or((item, ""));
            let invalid =
                || usage!("--feature-gates: {item:?} is invalid: use NAME=true or NAME=false");
            gates.insert(name.trim(), parse_bool(value.trim()).ok_or_else(invalid)?);
        }
        let without = gates.keys().filter(|name| !GATES_THAT_ACT.contains(name));
        warnings.extend(
            without.map(|name| format!("--feature-gates: {name} has no effect in this version")),
        );
        Ok(Gates(gates))
    }

    /// Returns whether a feature that is disabled by default is enabled. Its own gate takes precedence over `AllAlpha`.
    pub(super) fn is_on(&self, name: &str) -> bool {
        self.named(name)
            .or_else(|| self.named(ALL_ALPHA))
            .unwrap_or(false)
    }

    fn named(&self, name: &str) -> Option<bool> {
        self.0.get(name).copied()
    }

    /// Returns whether leases are checkpointed, which is the default.
    pub(super) fn lease_checkpoints(
        &self,
        values: &Values,
        warnings: &mut Vec<String>,
    ) -> Result<bool, ConfigError> {
        let asked = |gate, flag| {
            self.named(gate)
                .or_else(|| values.is_given(flag).then(|| values.bool(flag)))
        };
        let checkpoints =
            asked(LEASE_CHECKPOINT, "experimental-enable-lease-checkpoint").unwrap_or(true);
        let persists = asked(
            LEASE_CHECKPOINT_PERSIST,
            "experimental-enable-lease-checkpoint-persist",
        );
        match (checkpoints, persists) {
            (false, Some(true)) => Err(usage!(
                "--feature-gates: {LEASE_CHECKPOINT_PERSIST} needs {LEASE_CHECKPOINT}, which is disabled"
            )),
            (true, Some(false)) => {
                warnings.push(format!(
                    "--feature-gates: {LEASE_CHECKPOINT_PERSIST}=false has no effect: checkpoints of leases always \
                     survive a restart"
                ));
                Ok(true)
            }
            _ => Ok(checkpoints),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{error, ok, run};

    #[test]
    fn lease_checkpoints_can_be_disabled() {
        let cases: [(&[&str], bool); 6] = [
            (&[], true),
            (
                &["--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true"],
                true,
            ),
            (
                &[
                    "--experimental-enable-lease-checkpoint",
                    "--experimental-enable-lease-checkpoint-persist",
                ],
                true,
            ),
            (&["--feature-gates=AllAlpha=false"], true),
            (&["--feature-gates=LeaseCheckpoint=false"], false),
            (&["--experimental-enable-lease-checkpoint=false"], false),
        ];
        for (args, expected) in cases {
            assert_eq!(ok(args).node.lease_checkpoints, expected, "{args:?}");
            assert_eq!(run(args, &[]).unwrap().1, Vec::<String>::new(), "{args:?}");
        }
        let contradiction =
            error(&["--feature-gates=LeaseCheckpoint=false,LeaseCheckpointPersist=true"]);
        assert!(
            contradiction.to_string().contains("needs LeaseCheckpoint"),
            "{contradiction}"
        );
        let (config, warnings) =
            run(&["--feature-gates=LeaseCheckpointPersist=false"], &[]).unwrap();
        assert!(
            config.node.lease_checkpoints && warnings[0].contains("always survive"),
            "{warnings:?}"
        );
    }
}

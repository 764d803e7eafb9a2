//! etcd's feature gates, and the flags that stand for them in older versions of etcd.

use std::collections::BTreeMap;

use stentor_conventions::parse_bool;

use super::error::{ConfigError, usage};
use super::flags::{self, Flag};
use super::misspelling::resembles;
use super::values::Values;

/// Feature gate that enables all features that etcd calls alpha, which are disabled by default.
const ALL_ALPHA: &str = "AllAlpha";
pub(super) const COMPACT_HASH_CHECK: &str = "CompactHashCheck";
pub(super) const INITIAL_CORRUPT_CHECK: &str = "InitialCorruptCheck";
const LEASE_CHECKPOINT: &str = "LeaseCheckpoint";
const LEASE_CHECKPOINT_PERSIST: &str = "LeaseCheckpointPersist";

/// Feature gates that have an effect in Stentor.
pub(super) const GATES_THAT_ACT: &[&str] = &[
    ALL_ALPHA,
    COMPACT_HASH_CHECK,
    INITIAL_CORRUPT_CHECK,
    LEASE_CHECKPOINT,
    LEASE_CHECKPOINT_PERSIST,
];

/// Feature gates set by `--feature-gates`. If a gate is repeated, the last value is used.
#[derive(Debug)]
pub(super) struct Gates<'v>(BTreeMap<&'v str, bool>);

impl<'v> Gates<'v> {
    pub(super) fn read(
        values: &'v Values,
        warnings: &mut Vec<String>,
    ) -> Result<Gates<'v>, ConfigError> {
        let mut gates = BTreeMap::new();
        for item in values.list(flags::FEATURE_GATES) {
            let (name, value) = item.split_once('=').unwrap_or((item, ""));
            let Some(is_on) = parse_bool(value.trim()) else {
                return Err(usage!(
                    "--feature-gates: {item:?} is invalid: use NAME=true or NAME=false"
                ));
            };
            gates.insert(name.trim(), is_on);
        }

        for name in gates.keys() {
            if GATES_THAT_ACT.contains(name) {
                continue;
            }
            // Ignoring a typo could leave a check for corruption off.
            if let Some(meant) = GATES_THAT_ACT.iter().find(|gate| resembles(name, gate)) {
                return Err(usage!(
                    "--feature-gates: {name} is not a feature gate; did you mean {meant}?"
                ));
            }
            warnings.push(format!(
                "--feature-gates: {name} has no effect in this version"
            ));
        }
        Ok(Gates(gates))
    }

    /// Returns whether a feature that is disabled by default is enabled. Its own gate takes precedence over `AllAlpha`.
    pub(super) fn is_on(&self, name: &str) -> bool {
        self.explicit_value(name)
            .or_else(|| self.explicit_value(ALL_ALPHA))
            .unwrap_or(false)
    }

    fn explicit_value(&self, name: &str) -> Option<bool> {
        self.0.get(name).copied()
    }

    /// Returns the value of a gate, falling back to the older flag for the same feature. `None` if neither is given.
    fn gate_or_flag(&self, gate: &str, flag: Flag<bool>, values: &Values) -> Option<bool> {
        match self.explicit_value(gate) {
            Some(is_on) => Some(is_on),
            None if values.is_given(flag) => Some(values.bool(flag)),
            None => None,
        }
    }

    /// Returns whether leases are checkpointed, which is the default.
    pub(super) fn lease_checkpoints(
        &self,
        values: &Values,
        warnings: &mut Vec<String>,
    ) -> Result<bool, ConfigError> {
        let checkpoints = self
            .gate_or_flag(
                LEASE_CHECKPOINT,
                flags::EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT,
                values,
            )
            .unwrap_or(true);
        let persists = self.gate_or_flag(
            LEASE_CHECKPOINT_PERSIST,
            flags::EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT_PERSIST,
            values,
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

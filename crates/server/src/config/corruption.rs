//! Settings for comparing members, from flags and from the feature gates that replace them in newer versions of etcd.

use stentor_node::CorruptionChecks;

use super::error::{ConfigError, usage};
use super::flags;
use super::gates::{COMPACT_HASH_CHECK, Gates, INITIAL_CORRUPT_CHECK};
use super::values::Values;

pub(super) fn checks(values: &Values, gates: &Gates<'_>) -> Result<CorruptionChecks, ConfigError> {
    let newest_interval = values.duration(flags::CORRUPT_CHECK_TIME);
    let compacted_interval = values.duration(flags::COMPACT_HASH_CHECK_TIME);
    if compacted_interval.is_zero() {
        return Err(usage!("--compact-hash-check-time must be greater than 0"));
    }

    let compares_compacted =
        values.bool(flags::COMPACT_HASH_CHECK_ENABLED) || gates.is_on(COMPACT_HASH_CHECK);
    Ok(CorruptionChecks {
        initial: values.bool(flags::INITIAL_CORRUPT_CHECK) || gates.is_on(INITIAL_CORRUPT_CHECK),
        newest: (!newest_interval.is_zero()).then_some(newest_interval),
        compacted: compares_compacted.then_some(compacted_interval),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::tests::{error, ok, run};
    use super::*;

    #[test]
    fn every_feature_gate_has_a_flag() {
        let checks = |args: &[&str]| {
            let CorruptionChecks {
                initial,
                newest,
                compacted,
            } = ok(args).node.corruption_checks;
            (
                initial,
                newest.map(|it| it.as_secs()),
                compacted.map(|it| it.as_secs()),
            )
        };
        assert_eq!(checks(&[]), (false, None, None));

        for prefix in ["--", "--experimental-"] {
            let given = |flag: &str| format!("{prefix}{flag}");
            assert_eq!(
                checks(&[&given("corrupt-check-time=5m")]),
                (false, Some(300), None)
            );
            assert_eq!(
                checks(&[&given("corrupt-check-time=0")]),
                (false, None, None)
            );
            assert_eq!(
                checks(&[&given("initial-corrupt-check")]),
                (true, None, None)
            );

            let enabled = given("compact-hash-check-enabled=true");
            assert_eq!(checks(&[&enabled]), (false, None, Some(60)));
            assert_eq!(
                checks(&[&enabled, &given("compact-hash-check-time=5s")]),
                (false, None, Some(5))
            );
        }

        let gates = |text: &str| checks(&[&format!("--feature-gates={text}")]);
        assert_eq!(gates("InitialCorruptCheck=true"), (true, None, None));
        assert_eq!(
            gates("CompactHashCheck=true, InitialCorruptCheck=false"),
            (false, None, Some(60))
        );
        assert_eq!(gates("AllAlpha=true"), (true, None, Some(60)));
        assert_eq!(
            gates("AllAlpha=true,CompactHashCheck=false"),
            (true, None, None)
        );
        assert_eq!(
            gates("CompactHashCheck=true,CompactHashCheck=false"),
            (false, None, None)
        );
    }

    #[test]
    fn invalid_gates_are_refused_and_ineffective_ones_reported() {
        for args in [
            &["--compact-hash-check-time=0s"][..],
            &["--feature-gates=CompactHashCheck"],
        ] {
            assert_eq!(error(args).exit_code(), 2, "{args:?}");
        }

        let (_, warnings) = run(
            &["--feature-gates=OfTheFuture=true,CompactHashCheck=true"],
            &[],
        )
        .unwrap();
        assert_eq!(
            warnings,
            ["--feature-gates: OfTheFuture has no effect in this version"]
        );

        let acts = [
            "--corrupt-check-time=1h",
            "--compact-hash-check-enabled",
            "--initial-corrupt-check",
        ];
        assert_eq!(run(&acts, &[]).unwrap().1, Vec::<String>::new());
        assert_eq!(
            ok(&acts).node.corruption_checks.newest,
            Some(Duration::from_secs(3600))
        );
    }
}

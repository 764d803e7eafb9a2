//! Settings of the audit log: the `--audit-log` flags.

use std::path::PathBuf;
use std::time::Duration;

use super::error::{ConfigError, usage};
use super::flags;
use super::values::Values;
use super::{LogRotation, log_rotation};

/// Value of [`AuditConfig::stuck_time`]. It is long enough that a disk that is merely slow loses no records.
const STUCK_TIME: Duration = Duration::from_secs(10);

/// Settings of the audit log, from the `--audit-log` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditConfig {
    /// File to which records are appended.
    pub path: PathBuf,
    /// Also records successful reads.
    pub reads: bool,
    /// Syncs lines before responding, and refuses writes while the file can't be written.
    pub is_required: bool,
    /// Time without progress after which calls no longer wait for the disk.
    pub stuck_time: Duration,
    /// Records only operations on keys with one of these prefixes, and calls that don't access keys. Empty for all
    /// keys.
    pub prefixes: Vec<Vec<u8>>,
    /// Rotation of the file, if enabled.
    pub rotation: Option<LogRotation>,
}

/// Returns the settings of the audit log, if there is one.
///
/// # Errors
/// Returns an error if a value is invalid, or if there are settings without a file.
pub(super) fn audit(values: &Values) -> Result<Option<AuditConfig>, ConfigError> {
    let Some(path) = values.path(flags::AUDIT_LOG) else {
        let has_settings = values.bool(flags::AUDIT_LOG_READS)
            || values.bool(flags::AUDIT_LOG_REQUIRED)
            || values.has(flags::AUDIT_LOG_PREFIXES)
            || values.has(flags::AUDIT_LOG_ROTATION_CONFIG_JSON);
        if has_settings {
            return Err(usage!("the --audit-log-... flags need --audit-log"));
        }
        return Ok(None);
    };

    let prefixes = values.list(flags::AUDIT_LOG_PREFIXES).map(parse_prefix);
    Ok(Some(AuditConfig {
        path,
        reads: values.bool(flags::AUDIT_LOG_READS),
        is_required: values.bool(flags::AUDIT_LOG_REQUIRED),
        stuck_time: STUCK_TIME,
        prefixes: prefixes.collect::<Result<_, _>>()?,
        rotation: log_rotation::read_audit(values)?,
    }))
}

fn parse_prefix(text: &str) -> Result<Vec<u8>, ConfigError> {
    unescape(text).ok_or_else(|| {
        let why = "write % as %25, and other bytes as % and two hexadecimal digits";
        usage!("--audit-log-prefixes: {text:?} is not a valid prefix: {why}")
    })
}

/// Parses a key as the audit log writes it. Returns `None` if a `%` isn't followed by two hexadecimal digits.
pub(crate) fn unescape(text: &str) -> Option<Vec<u8>> {
    for after_percent in text.split('%').skip(1) {
        let digits = after_percent.bytes().take_while(u8::is_ascii_hexdigit);
        if digits.count() < 2 {
            return None;
        }
    }

    Some(percent_encoding::percent_decode_str(text).collect())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::tests::{error, ok};

    #[test]
    fn the_audit_log_is_off_by_default() {
        assert_eq!(ok(&[]).audit, None);
        assert!(
            error(&["--audit-log-reads"])
                .to_string()
                .contains("--audit-log")
        );
    }

    #[test]
    fn prefixes_are_written_as_in_the_log() {
        let audit = ok(&[
            "--audit-log=a",
            "--audit-log-reads",
            "--audit-log-prefixes=/a b/,/%2C%FF",
        ])
        .audit
        .unwrap();
        assert_eq!((&*audit.path, audit.reads), (Path::new("a"), true));
        assert_eq!(audit.prefixes, [&b"/a b/"[..], b"/,\xff"]);

        let refused = error(&["--audit-log=a", "--audit-log-prefixes=100%"]);
        assert!(refused.to_string().contains("%25"), "{refused}");
    }

    #[test]
    fn the_audit_log_is_rotated_like_other_logs_or_by_its_own_settings() {
        let rotation = |flags: &[&str]| {
            ok(&[&["--audit-log=a"], flags].concat())
                .audit
                .unwrap()
                .rotation
        };
        let max_backups = |flags: &[&str]| rotation(flags).unwrap().max_backups;
        assert_eq!(rotation(&[]), None);

        let all = [
            "--enable-log-rotation",
            r#"--log-rotation-config-json={"maxbackups": 2}"#,
        ];
        assert_eq!(max_backups(&all), Some(2));

        let own = r#"--audit-log-rotation-config-json={"maxbackups": 9}"#;
        assert_eq!(max_backups(&[own]), Some(9));
        assert_eq!(max_backups(&[&all[..], &[own]].concat()), Some(9));

        let refused = error(&["--audit-log=a", "--audit-log-rotation-config-json=1"]);
        assert!(
            refused
                .to_string()
                .contains("--audit-log-rotation-config-json"),
            "{refused}"
        );
    }
}

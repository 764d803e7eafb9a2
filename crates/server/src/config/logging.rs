//! Settings of the program's own log: the `--log-` flags.

use std::path::PathBuf;
use std::time::Duration;

use tracing::level_filters::LevelFilter;

use super::error::{ConfigError, usage};
use super::flags;
use super::log_rotation;
use super::values::Values;

/// Log target for systemd's journal, which records what services write to stderr.
const JOURNAL: &str = "systemd/journal";

/// Values of `--log-level`.
const LEVELS: &[(&str, LevelFilter)] = &[
    ("debug", LevelFilter::DEBUG),
    ("info", LevelFilter::INFO),
    ("warn", LevelFilter::WARN),
    ("error", LevelFilter::ERROR),
    ("dpanic", LevelFilter::ERROR),
    ("panic", LevelFilter::ERROR),
    ("fatal", LevelFilter::ERROR),
];

/// Log settings, from the `--log-` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The least severe level that is logged.
    pub level: LevelFilter,
    /// Format of log lines. With `None`, a terminal gets text, and any other output gets JSON.
    pub format: Option<LogFormat>,
    /// Destinations; never empty.
    pub outputs: Vec<LogOutput>,
    /// Rotation of log files, if enabled.
    pub rotation: Option<LogRotation>,
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig {
            level: LevelFilter::INFO,
            format: None,
            outputs: vec![LogOutput::Stderr],
            rotation: None,
        }
    }
}

/// Settings of log rotation, from `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRotation {
    /// Size in bytes at which a new file is started.
    pub max_size: u64,
    /// Age at which an old file is removed; `None` for no limit.
    pub max_age: Option<Duration>,
    /// Maximum number of old files; `None` for no limit.
    pub max_backups: Option<usize>,
    /// Uses local time instead of UTC in the names of old files.
    pub local_time: bool,
    /// Compresses old files with gzip.
    pub compress: bool,
}

/// Values of `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// JSON, one object per line.
    Json,
    /// Human-readable text.
    Console,
}

/// Destination of log lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, to which lines are appended.
    File(PathBuf),
}

/// Reads the settings of the logger, which only the binary has.
pub(super) fn read(values: &Values, warnings: &mut Vec<String>) -> Result<LogConfig, ConfigError> {
    let outputs = read_outputs(values, warnings);

    let rotation = log_rotation::read(values)?;
    let has_file = values.has(flags::AUDIT_LOG)
        || outputs
            .iter()
            .any(|output| matches!(output, LogOutput::File(_)));
    if rotation.is_some() && !has_file {
        return Err(usage!(
            "--enable-log-rotation needs a log file: add one to --log-outputs, or set --audit-log"
        ));
    }

    Ok(LogConfig {
        level: values.choice(flags::LOG_LEVEL, LEVELS)?,
        format: read_format(values)?,
        outputs,
        rotation,
    })
}

fn read_outputs(values: &Values, warnings: &mut Vec<String>) -> Vec<LogOutput> {
    if values
        .list(flags::LOG_OUTPUTS)
        .any(|output| output == JOURNAL)
    {
        warnings.push(format!(
            "--log-outputs: {JOURNAL} is not supported: logging to stderr, which systemd forwards to the journal"
        ));
    }

    let outputs: Vec<_> = values
        .list(flags::LOG_OUTPUTS)
        .map(|output| match output {
            "default" | "stderr" | "/dev/stderr" | JOURNAL => LogOutput::Stderr,
            "stdout" | "/dev/stdout" => LogOutput::Stdout,
            path => LogOutput::File(PathBuf::from(path)),
        })
        .collect();

    if outputs.is_empty() {
        vec![LogOutput::Stderr]
    } else {
        outputs
    }
}

fn read_format(values: &Values) -> Result<Option<LogFormat>, ConfigError> {
    if !values.has(flags::LOG_FORMAT) {
        return Ok(None);
    }

    let formats = [("json", LogFormat::Json), ("console", LogFormat::Console)];
    values.choice(flags::LOG_FORMAT, &formats).map(Some)
}

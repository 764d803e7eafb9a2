//! The file with the format of a data directory: a single line. Later formats may change only its number, so that this
//! version can tell them from damage.

const PREFIX: &str = "stentor data format ";
const WITHOUT_LOG: &str = " without a log";

/// The format of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryFormat {
    /// Version of the format.
    pub version: u32,
    /// True if the database has its own write-ahead log. Otherwise the newest writes may exist only in an external log,
    /// and a program that ignored that log would see outdated data.
    pub has_log: bool,
}

/// Returns the content of the file.
pub fn line(DirectoryFormat { version, has_log }: DirectoryFormat) -> String {
    let suffix = if has_log { "" } else { WITHOUT_LOG };
    format!("{PREFIX}{version}{suffix}\n")
}

/// Parses the content of the file. Returns `None` unless it is a complete, valid line.
pub fn parse(content: &[u8]) -> Option<DirectoryFormat> {
    let line = str::from_utf8(content).ok()?.strip_suffix('\n')?;
    let rest = line.strip_prefix(PREFIX)?;
    let (digits, has_log) = match rest.strip_suffix(WITHOUT_LOG) {
        Some(digits) => (digits, false),
        None => (rest, true),
    };

    // `parse` alone would accept a plus sign.
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let version = digits.parse().ok()?;
    Some(DirectoryFormat { version, has_log })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_line_is_a_valid_format() {
        for (text, version, has_log) in [
            ("stentor data format 1 without a log\n", 1, false),
            ("stentor data format 4294967295\n", u32::MAX, true),
        ] {
            assert_eq!(
                parse(text.as_bytes()),
                Some(DirectoryFormat { version, has_log })
            );
            assert_eq!(line(DirectoryFormat { version, has_log }), text);
        }
        for bad in [
            &b""[..],
            b"\n",
            b"stentor data format 1",
            b"stentor data format \n",
            b"stentor data format +1\n",
            b"stentor data format 1\n\n",
            b"stentor data format 4294967296\n",
            b"stentor data format \xff\n",
        ] {
            assert_eq!(parse(bad), None, "{bad:?}");
        }
    }
}

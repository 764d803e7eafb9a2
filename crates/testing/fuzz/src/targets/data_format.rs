//! The file that stores the format version of a data directory.

use stentor_mvcc::internal::parse::format::{self, DirectoryFormat};

use crate::{Outcome, Target};

/// Input: the content of the file.
pub const DATA_FORMAT: Target = Target {
    name: "data_format",
    decode,
    samples,
    refuses: true,
    cost: 1,
};

fn decode(bytes: &[u8]) -> Outcome {
    let Some(found) = format::parse(bytes) else {
        return Outcome::Refused;
    };
    assert_eq!(format::parse(format::line(found).as_bytes()), Some(found));
    Outcome::Accepted
}

fn samples() -> Vec<Vec<u8>> {
    [(1, true), (10, false), (u32::MAX, true)]
        .map(|(version, has_log)| format::line(DirectoryFormat { version, has_log }).into_bytes())
        .to_vec()
}

//! Snapshot files as read by `stentorctl`.

use stentor_cli::snapshot::{SnapshotFormat, SnapshotSummary, summarize};
use stentor_mvcc::snapshot::Trailer;

use super::snapshot;
use crate::{Outcome, Target};

/// Input: a file. It is read again after its hash and checksums were corrected.
pub const SNAPSHOT_FILE: Target = Target {
    name: "snapshot_file",
    decode,
    samples,
    refuses: true,
    cost: 1,
};

fn decode(bytes: &[u8]) -> Outcome {
    let as_it_came = summary(bytes);
    let mut repaired = snapshot::with_right_checksums(bytes);
    let Some(found) = summary(&repaired) else {
        assert!(as_it_came.is_none(), "the length is unchanged");
        return Outcome::Refused;
    };

    if found.stated.is_none() {
        // Only a database file of etcd has no hash.
        assert_eq!(found.format, SnapshotFormat::Etcd);
        return Outcome::Accepted;
    }

    // With the right hash at its end, the same file must pass the verification.
    let size = repaired.len() - found.actual.len();
    repaired[size..].copy_from_slice(&found.actual);
    let Some(whole) = summary(&repaired) else {
        unreachable!("only the hash differs")
    };

    assert!(whole.verify().is_ok());
    assert_eq!(
        (whole.size, whole.format, &whole.head),
        (size as u64, found.format, &found.head)
    );
    assert!(
        whole.format == SnapshotFormat::Stentor || whole.head.is_none(),
        "a foreign file has a Stentor header"
    );

    if whole.head.is_some() {
        Outcome::Accepted
    } else {
        Outcome::Refused
    }
}

fn summary(bytes: &[u8]) -> Option<SnapshotSummary> {
    let summary = summarize(&mut &bytes[..], bytes.len() as u64).ok()?;
    // Without a header, the hash is the only information.
    assert_eq!(
        summary.verify().is_ok(),
        summary.stated == Some(summary.actual)
    );
    Some(summary)
}

fn samples() -> Vec<Vec<u8>> {
    snapshot::samples().into_iter().map(with_hash).collect()
}

fn with_hash(mut file: Vec<u8>) -> Vec<u8> {
    let mut trailer = Trailer::default();
    trailer.update(&file);
    file.extend_from_slice(&trailer.finish());
    file
}

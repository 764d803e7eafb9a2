//! The saved position of a follower, which clients also send to `/watch`.

use stentor_client::Position;

use crate::{Outcome, Target};

/// Input: the text of a position without its checksum, which a hostile client can compute too.
pub const POSITION: Target = Target {
    name: "position",
    decode,
    samples,
    refuses: true,
    cost: 1,
};

fn decode(bytes: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(bytes);
    let checksum = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });

    let Ok(position) = format!("{text}.{checksum:x}").parse::<Position>() else {
        return Outcome::Refused;
    };
    assert_eq!(position.to_string().parse().ok(), Some(position));
    Outcome::Accepted
}

fn samples() -> Vec<Vec<u8>> {
    [
        "7.0.0.0",
        "0.ab.12.cd.reset",
        "7.ab.12.cd.L2E.5.ef",
        "7.ab.12.cd.L2E.5.deleted",
        "7.ab.12.cd.listed1-L2I.L2E.5.ef",
    ]
    .map(Vec::from)
    .to_vec()
}

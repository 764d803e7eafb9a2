//! Jumps of the cluster time.
//!
//! A change never gets an earlier timestamp than the previous change, unless a jump is recorded between them. Without
//! jumps, a single timestamp far in the future would freeze all later timestamps until then.

use std::sync::Arc;

use prost::Message as _;
use stentor_proto::storagepb::ClockJump;

use crate::ApplyResponse;
use crate::tables::ApplyGroup;

/// Key of the record. It is missing until the first jump.
pub(crate) const KEY: &[u8] = b"clock";

/// Maximum number of jumps that are kept.
const MAX_JUMPS: usize = 64;

/// Records a jump, and lets the times of changes continue from there.
pub(crate) fn jump(group: &mut ApplyGroup<'_>, jump: ClockJump) -> ApplyResponse {
    let jump = ClockJump {
        revision: group.revision().get(),
        ..jump
    };
    group.latest_unix_ms = jump.to_unix_ms;

    let clock = Arc::make_mut(&mut group.extension.clock);
    clock.jumps.push(jump);
    if clock.jumps.len() > MAX_JUMPS {
        clock.jumps.remove(0);
        // A time of 0 says that earlier jumps were forgotten.
        clock.jumps[0].from_unix_ms = 0;
    }

    let record = clock.encode_to_vec();
    group.put_record(KEY, record);
    ApplyResponse::NoOp
}

//! Says which members are included in a figure about watchers.

use stentor_proto::introspectionpb::Coverage;

use crate::escape;

/// Returns a line for each way in which watchers are missing.
pub(super) fn notes(coverage: Option<&Coverage>) -> String {
    let Some(coverage) = coverage else {
        return String::new();
    };
    let mut out = String::new();
    for member in &coverage.members {
        let name = escape::word(member.name.as_bytes());
        if !member.error.is_empty() {
            out += &format!(
                "The watchers of member {name} are missing: {}.\n",
                escape::text(&member.error)
            );
        } else if member.truncated {
            out += &format!(
                "Member {name} has sent only its slowest watchers. For more, ask it with --endpoints.\n"
            );
        }
    }
    if coverage.is_relay {
        out += "These are the figures of a relay, not those of its source.\n";
    }
    out
}

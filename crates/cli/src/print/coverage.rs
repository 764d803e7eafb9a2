//! Notes on which members' watchers a report covers.

use stentor_proto::introspectionpb::Coverage;

use crate::escape;

/// Returns a line for each member whose watchers are missing or incomplete, and one if the server is a relay.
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

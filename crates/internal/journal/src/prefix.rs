//! Checks that the rows which a member has applied are a prefix of the journal.

use crate::format::digest_of;
use crate::{Label, Place, Response, Row};

/// Reason why a member can't continue with a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The journal has this label now: it is that of another cluster, or of a later generation.
    #[error("the journal was replaced by another one")]
    Replaced(Label),
    /// The journal lacks rows that were confirmed. A running member must [mark](crate::Database::mark_lost) it, and a
    /// starting one must store a [`Disagreement`](crate::Disagreement).
    #[error(
        "this member has applied row {known}, which the database doesn't have: its journal ends with row {end}"
    )]
    Lost {
        /// Label of the journal.
        label: Label,
        /// Position of the member.
        known: u64,
        /// Position of the journal's last row.
        end: u64,
    },
    /// The journal lacks rows, but only [bookkeeping](crate::Options::is_bookkeeping). The member must rebuild its
    /// cache.
    #[error(
        "the journal lacks rows that this member has applied, but none that clients could observe"
    )]
    Diverged,
    /// The journal is marked as lost.
    #[error("a member has found that rows are missing")]
    MarkedLost,
    /// The head can't be read.
    #[error("the head of the journal is damaged")]
    DamagedHead,
    /// A row is missing or can't be read, and no snapshot contains it.
    #[error("row {position} of the journal is missing or damaged")]
    DamagedRow {
        /// Position of the row.
        position: u64,
    },
    /// A row has a newer format.
    #[error("row {position} of the journal was written by a newer version")]
    TooNew {
        /// Position of the row.
        position: u64,
    },
}

/// Checks that the journal `label` still contains `place`, given the response to an exchange that read the rows after
/// that place. Returns false if the response can't tell, because the next row is missing or damaged.
///
/// # Errors
/// Returns a [`Fault`] if the journal lacks the place, was replaced, or is marked as lost.
pub fn verify(label: Label, place: Place, response: &Response) -> Result<bool, Fault> {
    let head = &response.head;
    let found = Label::from_bytes(&head.label)?;
    if found.cluster_id != label.cluster_id || found.generation > label.generation {
        return Err(Fault::Replaced(found));
    }
    let has_place = match response.rows.first() {
        // A backup from before an accepted loss was restored.
        _ if found.generation < label.generation => Some(false),
        _ if head.end.position <= place.position => Some(head.end == place),
        Some(row) => follows(place, row),
        None => None,
    };
    match has_place {
        Some(false) => Err(Fault::Lost {
            label: found,
            known: place.position,
            end: head.end.position,
        }),
        _ if head.is_lost => Err(Fault::MarkedLost),
        _ => Ok(has_place.is_some()),
    }
}

/// Returns whether a row was appended at `place`, or `None` if it has another position or is damaged.
pub(crate) fn follows(place: Place, row: &Row) -> Option<bool> {
    let expected = place.next(digest_of(&row.data)?);
    (expected.position == row.place.position).then_some(expected == row.place)
}

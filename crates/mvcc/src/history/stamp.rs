use stentor_proto::Revision;

/// A revision with the time at which it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The revision.
    pub revision: Revision,
    /// Milliseconds since the Unix epoch; 0 if the time is unknown, as for an empty store.
    pub unix_ms: u64,
}

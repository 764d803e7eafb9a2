//! Failpoints of test builds, which can stop, delay or fail the server; see docs/development/testing.md.

stentor_conventions::failpoints! {
    /// Reached before responses of a watch are sent.
    pub(crate) BEFORE_WATCH_RESPONSE = "beforeSendWatchResponse";
    /// Reached before a chunk of a streamed range is sent.
    pub(crate) BEFORE_RANGE_CHUNK = "beforeRangeStreamChunk";
}

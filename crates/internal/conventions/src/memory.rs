//! Divides the memory limit of a member between its caches and buffers.
//!
//! Every size that depends on the limit is computed here, so that their sum can be read in one place. Each field says
//! where its number comes from:
//!
//! - *Derived* means that it follows from other sizes, or from a requirement that the field names.
//! - *Guessed* means that no other value was measured. Together, the guesses let a member with 256 MiB survive the
//!   floods of `cargo xtask bench floods`, so run those after a change.
//!
//! docs/design/admission.md describes the gates that enforce the sizes.

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Memory of an idle stream. Measured by the benchmark `idle-streams`.
pub const STREAM_BYTES: usize = 6_000;

/// Memory of a watcher, apart from its range. Measured by the benchmark `idle-keys`.
pub const WATCHER_BYTES: usize = 200;

/// The sizes of a member's caches and buffers.
///
/// They are upper bounds that only a flood reaches. They add up to a little more than half of the limit, which leaves
/// the rest for the *state*: the key index, watchers, streams and connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySizes {
    /// Requests, and responses that clients haven't read yet. Guessed: a third of the limit.
    pub buffers: BufferSizes,
    /// Pairs that large responses have read and not sent yet. Guessed: a sixth of the limit.
    pub reads: ReadSizes,
    /// Pairs that are read repeatedly. Guessed: 100 MiB for a limit of 4 GiB.
    pub pair_cache_bytes: usize,
    /// One write buffer of the storage engine. Guessed: 8 MiB for a limit of 4 GiB, and never less than a few of the
    /// largest writes. All fields below are multiples of it, since they also hold recent writes.
    pub memtable_bytes: usize,
    /// Blocks of the storage engine. Guessed. It can be small, since pairs have a cache of their own.
    pub block_cache_bytes: usize,
    /// The newest entries of the log. Guessed.
    pub log_cache_bytes: usize,
    /// The newest commits, from which watchers get their events. Guessed.
    pub recent_events_bytes: usize,
    /// History that watchers have read from the store. Guessed.
    pub event_cache_bytes: usize,
    /// Entries that are on their way to one follower's disk. Derived: the smallest value, 12 MiB, fills a gigabit link
    /// with a round trip of 100 ms.
    pub replication_window_bytes: usize,
    /// Committed entries that wait for the applier, before the member stops receiving entries. Guessed. It is high,
    /// since a follower that falls behind the leader's log needs a whole snapshot.
    pub unapplied_bytes: usize,
    /// The most that watchers may take, and likewise idle streams. Derived: either can have all that is left for the
    /// state, so that a client is refused only when the member is in danger.
    pub state_bytes: usize,
}

impl MemorySizes {
    /// Divides a memory limit.
    pub const fn of(limit_bytes: usize) -> MemorySizes {
        MemorySizes::with_memtable(
            BufferSizes::of(limit_bytes / 3),
            ReadSizes::of(limit_bytes / 6),
            limit_bytes / 40,
            at_least(limit_bytes / 512, 4 * MIB),
            limit_bytes / 2,
        )
    }

    /// Returns the sizes for a member whose store is in memory. Such a store is cheap to read, so large caches would
    /// only hold second copies.
    pub const fn for_store_in_memory(self) -> MemorySizes {
        MemorySizes::with_memtable(
            self.buffers,
            self.reads,
            self.pair_cache_bytes / 16,
            self.memtable_bytes / 2,
            self.state_bytes,
        )
    }

    const fn with_memtable(
        buffers: BufferSizes,
        reads: ReadSizes,
        pair_cache_bytes: usize,
        memtable_bytes: usize,
        state_bytes: usize,
    ) -> MemorySizes {
        let replication_window_bytes = 3 * memtable_bytes;
        MemorySizes {
            buffers,
            reads,
            pair_cache_bytes,
            memtable_bytes,
            block_cache_bytes: memtable_bytes / 4,
            log_cache_bytes: 2 * memtable_bytes,
            recent_events_bytes: memtable_bytes,
            event_cache_bytes: memtable_bytes / 2 * 3,
            replication_window_bytes,
            unapplied_bytes: at_least(buffers.total_bytes / 3, 3 * replication_window_bytes),
            state_bytes,
        }
    }
}

/// The parts of the memory for requests and unread responses.
///
/// The first four parts add up to 15/16 of the total. Whatever they don't use is available to responses and incomplete
/// requests, which wait for their clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BufferSizes {
    /// Limit of all buffers together. If they exceed it, the member closes a stalled connection.
    pub total_bytes: usize,

    /// Complete calls that wait for the server. Guessed: half of the total. This is the largest part, because a call
    /// that doesn't fit is refused, and elsewhere it only waits.
    pub calls_bytes: usize,
    /// Small urgent calls, such as renewals, when the part for calls is full. Guessed.
    pub urgent_calls_bytes: usize,
    /// Large requests, which reserve their whole size before they arrive. Guessed: a quarter of the total.
    pub uploads_bytes: usize,
    /// Additional memory that requests need once they are decoded. Guessed: an eighth of the total, half of which is
    /// for ordinary requests, and half for larger ones.
    pub decoding_bytes: usize,

    /// The part of `calls_bytes` that uploads may take while they wait for their reservation. Their clients may have
    /// stalled, so they must leave some for complete calls. Guessed: they leave as much as urgent calls have.
    pub waiting_uploads_bytes: usize,
    /// Bytes of a request that a client may send before the server reads them. Derived: about 900 waiting uploads with
    /// a full window fit into `waiting_uploads_bytes`. The window is at least the default of HTTP/2, and at most 1 MiB.
    pub window_bytes: usize,
    /// The part of `uploads_bytes` that only short uploads may take, so that they don't queue behind a series of
    /// stalled long ones. Guessed.
    pub short_uploads_bytes: usize,
    /// The largest short upload. Derived: four of them fit into `short_uploads_bytes`.
    pub max_short_upload_bytes: usize,

    /// Memory that the decoded calls of one connection may hold before further calls wait for `decoding_bytes`. A
    /// request counts as ordinary if decoding adds no more than this. Guessed: with a limit of 256 MiB, it holds five
    /// transactions of 128 operations.
    pub ordinary_connection_bytes: usize,
    /// The largest growth of one request by decoding. Guessed: half of the total, which the other parts can still make
    /// room for.
    pub max_decoded_bytes: usize,
    /// Maximum charge for a message that has to be kept whole. Guessed: an eighth of the total, so that the message
    /// can arrive beside others.
    pub max_message_charge_bytes: usize,
    /// While less than this is in use, memory is *plentiful*, and is spent on speed. Guessed.
    pub plentiful_bytes: usize,
}

impl BufferSizes {
    /// Divides the memory for requests and unread responses.
    pub const fn of(total_bytes: usize) -> BufferSizes {
        let calls_bytes = total_bytes / 2;
        let urgent_calls_bytes = total_bytes / 16;
        let uploads_bytes = total_bytes / 4;

        let waiting_uploads_bytes = calls_bytes - urgent_calls_bytes;
        let short_uploads_bytes = uploads_bytes / 8;
        BufferSizes {
            total_bytes,
            calls_bytes,
            urgent_calls_bytes,
            uploads_bytes,
            decoding_bytes: total_bytes / 8,
            waiting_uploads_bytes,
            window_bytes: at_most(at_least(waiting_uploads_bytes / 896, 64 * KIB), MIB),
            short_uploads_bytes,
            max_short_upload_bytes: short_uploads_bytes / 4,
            ordinary_connection_bytes: calls_bytes / 64,
            max_decoded_bytes: total_bytes / 2,
            max_message_charge_bytes: total_bytes / 8,
            plentiful_bytes: total_bytes / 4,
        }
    }

    /// Returns these sizes, or larger ones if that is needed to serve a message of `max_message_bytes`. As JSON, a
    /// message takes up to eight times its size, which must fit into half of the total.
    pub const fn with_room_for(self, max_message_bytes: usize) -> BufferSizes {
        BufferSizes::of(at_least(
            self.total_bytes,
            max_message_bytes.saturating_mul(16),
        ))
    }
}

// Only the buffers that wait for clients can be evicted, so the other parts must leave some room for them.
const _: () = {
    let sizes = BufferSizes::of(MIB);
    let calls_bytes = sizes.calls_bytes + sizes.urgent_calls_bytes;
    assert!(calls_bytes + sizes.uploads_bytes + sizes.decoding_bytes < sizes.total_bytes);
};

/// The parts of the memory for large responses.
///
/// A response is kept whole if there is room, and is otherwise read in pieces. A sorted one also needs its order, which
/// is costly to rebuild. Each of these uses leaves room for the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadSizes {
    /// Limit of all large responses together.
    pub total_bytes: usize,
    /// Whole responses stay within this. Guessed: three quarters of the total.
    pub whole_bytes: usize,
    /// Whole responses and pieces stay within this. Guessed: pieces get half of what whole responses leave.
    pub whole_and_pieces_bytes: usize,
    /// Beyond this, stalled responses are evicted. Derived: halfway between the two limits above, so that eviction
    /// begins before pieces run short.
    pub eviction_bytes: usize,
}

impl ReadSizes {
    /// Divides the memory for large responses.
    pub const fn of(total_bytes: usize) -> ReadSizes {
        let whole_bytes = total_bytes / 4 * 3;
        let whole_and_pieces_bytes = whole_bytes.midpoint(total_bytes);
        ReadSizes {
            total_bytes,
            whole_bytes,
            whole_and_pieces_bytes,
            eviction_bytes: whole_bytes.midpoint(whole_and_pieces_bytes),
        }
    }
}

/// Like [`Ord::max`], which a constant function can't call.
const fn at_least(bytes: usize, minimum: usize) -> usize {
    if bytes < minimum { minimum } else { bytes }
}

/// Like [`Ord::min`].
const fn at_most(bytes: usize, maximum: usize) -> usize {
    if bytes > maximum { maximum } else { bytes }
}

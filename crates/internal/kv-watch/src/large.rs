//! Reads large answers under admission control.

use stentor_mvcc::{Error, ReadLimits, Segments, work};
use stentor_node::{ReadAdmission, SMALL_BYTES, store_status};
use stentor_proto::EtcdError;
use stentor_transport::Reservation;
use tonic::Status;

use super::raw::{Answer, MAX_MESSAGE_BYTES, unsendable};

/// Factor by which the size limit grows when an answer turns out larger than estimated.
const GROWTH: u64 = 4;

/// Maximum initial capacity of an answer's buffer. Unused capacity takes no physical memory, whereas a buffer that
/// grows briefly exists twice.
const MAX_RESERVED: u64 = 512 << 20;

/// Limits for answers that are read on the async thread.
pub(super) const SMALL: ReadLimits<'static> =
    ReadLimits { expected_bytes: 512, max_bytes: SMALL_BYTES as usize, cancelled: None };

/// Work that a read may do before it has to queue again with a larger estimate, so that it can't keep a thread for
/// much longer than its turn was meant for: this much, and [`WORK_PER_BYTE`].
const BASE_WORK: u64 = 256 << 20;

/// Work that a read may do for each byte of its estimate.
const WORK_PER_BYTE: u64 = 16;

/// Treats a read that has exceeded its limit of work like one that has exceeded its limit of bytes.
pub(super) fn unless_too_long<M>(read: Result<Option<M>, Error>) -> Result<Option<M>, Error> {
    match read {
        Err(Error::Refused(EtcdError::Canceled)) => Ok(None),
        read => read,
    }
}

/// Errors of [`read`].
pub(super) enum Refusal {
    /// The store returned an error, or the member is stopping.
    Store(Error),
    /// The answer exceeds this limit in bytes.
    TooLarge(u64),
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        match refusal {
            Refusal::Store(error) => store_status(error),
            Refusal::TooLarge(MAX_MESSAGE_BYTES) => unsendable(),
            Refusal::TooLarge(limit) => reads_too_much(limit),
        }
    }
}

/// Returns the error for a transaction that reads more than `limit` bytes.
pub(super) fn reads_too_much(limit: u64) -> Status {
    Status::resource_exhausted(format!(
        "stentor: the transaction reads more than {limit} bytes (--max-answer-bytes): read less data, or read \
         it outside the transaction"
    ))
}

/// Reads an answer on a blocking thread once there is capacity for it.
///
/// `read` encodes the answer within the given limits. It is called with a larger limit if the answer turns out to be
/// larger than the estimate `bytes`, up to `limit`. The memory share is released while waiting for a larger one.
pub(super) async fn read<M: Into<Segments> + Send + 'static>(
    admission: &ReadAdmission,
    mut bytes: u64,
    mut admitted: Option<Reservation>,
    limit: u64,
    read: impl Fn(ReadLimits<'_>) -> Result<Option<M>, Error> + Clone + Send + 'static,
) -> Result<Answer, Refusal> {
    if bytes <= SMALL_BYTES {
        // The caller has already tried to read a small answer.
        bytes = SMALL_BYTES * GROWTH;
    }
    loop {
        let mut share = match admitted.take() {
            Some(admitted) => admitted,
            None => admission.admit(bytes).await,
        };
        let max_bytes = limit.min(share.limit() as u64);
        let read = read.clone();
        let within = move |cancelled: &_| {
            let expected_bytes = bytes.min(max_bytes).min(MAX_RESERVED) as usize;
            let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
            let limits = ReadLimits { expected_bytes, max_bytes, cancelled: Some(cancelled) };
            let most_work = bytes.saturating_mul(WORK_PER_BYTE).saturating_add(BASE_WORK);
            unless_too_long(work::within(most_work, || read(limits)))
        };
        let message = admission.run(bytes, within).await.unwrap_or_else(|stopped| Err(stopped.into()));
        match message.map_err(Refusal::Store)? {
            Some(message) => {
                let message = message.into();
                share.shrink_to(message.len() - message.cached_len());
                return Ok(Answer::new(message, Some(share)));
            }
            None if max_bytes == limit => return Err(Refusal::TooLarge(limit)),
            None => bytes = bytes.saturating_mul(GROWTH),
        }
    }
}

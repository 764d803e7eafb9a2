use std::error::Error;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use stentor_proto::debug_fields;

use crate::KeyValue;
use crate::reason::{BoxError, Reason, describe};

/// Element type of a [`Reflector`](crate::Reflector): the pair itself, or an [`Entry`]. This trait is sealed.
///
/// ```
/// use stentor_client::{Pair, Reflector};
///
/// fn newest<V: Pair>(copy: &Reflector<V>) -> Option<stentor_client::Revision> {
///     copy.snapshot().iter().map(|entry| entry.pair().mod_revision()).max()
/// }
/// ```
pub trait Pair: sealed::Sealed + Send + Sync + 'static {
    /// Returns the stored pair.
    fn pair(&self) -> &KeyValue;
}

mod sealed {
    pub trait Sealed {}
    impl Sealed for crate::KeyValue {}
    impl<T> Sealed for super::Entry<T> {}
}

/// A pair with its decoded value; see [`ReflectBuilder::decode`](crate::request::ReflectBuilder::decode). It
/// dereferences to the decoded value.
#[derive(Debug)]
pub struct Entry<T> {
    pub(crate) pair: KeyValue,
    pub(crate) value: T,
}

/// Error of a value that can't be decoded; see [`ReflectBuilder::decode`](crate::request::ReflectBuilder::decode).
/// Clones are cheap.
#[derive(Clone)]
pub struct DecodeError(Arc<Undecoded>);

struct Undecoded {
    pair: KeyValue,
    reason: BoxError,
}

/// Result of decoding a pair.
pub(super) type Decoded<V> = Result<Arc<V>, DecodeError>;

/// Converts a received pair.
pub(super) type Decode<V> = dyn Fn(KeyValue) -> Decoded<V> + Send + Sync;

/// State of one key in the copy.
pub(super) enum Slot<V> {
    Valid(Arc<V>),
    /// The current value can't be decoded.
    Invalid {
        error: DecodeError,
        /// Last value that could be decoded.
        last_good: Option<Arc<V>>,
    },
}

impl Pair for KeyValue {
    fn pair(&self) -> &KeyValue {
        self
    }
}

impl<T: Send + Sync + 'static> Pair for Entry<T> {
    fn pair(&self) -> &KeyValue {
        &self.pair
    }
}

impl<T> Entry<T> {
    /// Returns the key. That of a [`Collection`](crate::typed::Collection) is relative to its prefix.
    pub fn key(&self) -> &Bytes {
        self.pair.key()
    }

    /// Returns the key as text, if it is UTF-8.
    pub fn key_str(&self) -> Option<&str> {
        self.pair.key_str()
    }

    /// Returns the stored pair.
    pub fn pair(&self) -> &KeyValue {
        &self.pair
    }

    /// Returns the decoded value.
    pub fn value(&self) -> &T {
        &self.value
    }

    /// Returns the decoded value.
    pub fn into_value(self) -> T {
        self.value
    }
}

impl<T> Deref for Entry<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl DecodeError {
    pub(crate) fn new(pair: KeyValue, reason: BoxError) -> DecodeError {
        DecodeError(Arc::new(Undecoded { pair, reason }))
    }

    /// Returns the stored pair.
    pub fn pair(&self) -> &KeyValue {
        &self.0.pair
    }

    /// Returns the error of the decoder.
    pub fn reason(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.0.reason
    }
}

impl<V: Pair> Slot<V> {
    /// Returns the current pair, even if it can't be decoded.
    pub(super) fn pair(&self) -> &KeyValue {
        match self {
            Slot::Valid(value) => value.pair(),
            Slot::Invalid { error, .. } => error.pair(),
        }
    }

    /// Returns the last good value.
    pub(super) fn value(&self) -> Option<&Arc<V>> {
        match self {
            Slot::Valid(value) => Some(value),
            Slot::Invalid { last_good, .. } => last_good.as_ref(),
        }
    }

    pub(super) fn error(&self) -> Option<&DecodeError> {
        match self {
            Slot::Valid(_) => None,
            Slot::Invalid { error, .. } => Some(error),
        }
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid value of {}: {}", self.pair().key().escape_ascii(), describe(self.reason()))
    }
}

debug_fields!(DecodeError { pair: 0.pair, reason: 0.reason });

impl Error for DecodeError {}

impl From<DecodeError> for crate::Error {
    fn from(error: DecodeError) -> crate::Error {
        crate::Error::with(crate::ErrorKind::InvalidValue, Reason::of(error))
    }
}

use std::error::Error;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use stentor_conventions::debug_fields;

use crate::KeyValue;
use crate::reason::{BoxError, Reason, describe};
use crate::transport::catch_panic_sync;

/// A pair with its decoded value; see `Collection`. It
/// dereferences to the decoded value.
#[derive(Debug)]
pub struct Entry<T> {
    pub(crate) pair: KeyValue,
    pub(crate) value: T,
}

/// Error of a value that can't be decoded; see `Collection`.
/// Clones are cheap.
#[derive(Clone)]
pub struct DecodeError(Arc<Undecoded>);

struct Undecoded {
    pair: KeyValue,
    reason: BoxError,
}

impl<T> Entry<T> {
    /// Creates an entry, for a test of your program. Nothing checks that the pair's value decodes to `value`.
    pub fn new(pair: KeyValue, value: T) -> Entry<T> {
        Entry { pair, value }
    }

    /// Decodes a pair with a function of the program. A panic counts as an error.
    pub(crate) fn decode(
        pair: KeyValue,
        decode: impl FnOnce(&KeyValue) -> Result<T, BoxError>,
    ) -> Result<Self, DecodeError> {
        match catch_panic_sync(|| decode(&pair)) {
            Ok(Ok(value)) => Ok(Entry { pair, value }),
            Ok(Err(error)) => Err(DecodeError::new(pair, error)),
            Err(panicked) => Err(DecodeError::new(pair, format!("the decoder {panicked}"))),
        }
    }

    /// Returns the key. In a `Collection`, it is relative to the collection's prefix.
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
    /// Creates the error of a pair that a decoder has refused, for a test of your program.
    pub fn new(pair: KeyValue, reason: impl Into<Box<dyn Error + Send + Sync>>) -> DecodeError {
        let reason = reason.into();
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

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "invalid value of {}: {}",
            self.pair().key().escape_ascii(),
            describe(self.reason())
        )
    }
}

debug_fields!(DecodeError {
    pair: 0.pair,
    reason: 0.reason
});

impl Error for DecodeError {}

impl From<DecodeError> for crate::Error {
    fn from(error: DecodeError) -> crate::Error {
        crate::Error::with(crate::ErrorKind::InvalidValue, Reason::of(error))
    }
}

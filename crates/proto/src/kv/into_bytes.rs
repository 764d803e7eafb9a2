use bytes::{Bytes, BytesMut};

/// Converts keys and values to bytes: borrowed or owned text and bytes.
///
/// Borrowed data is copied, except for [`Bytes`], which are shared. Use them for a large value that is put repeatedly.
///
/// Implement it for your own key type to pass that to every call that takes a key, and to the constructors of
/// [`KeyRange`](super::KeyRange):
///
/// ```
/// # use stentor_proto::kv::{IntoBytes, KeyRange};
/// use bytes::Bytes;
///
/// struct Task(u64);
///
/// impl IntoBytes for &Task {
///     fn into_bytes(self) -> Bytes {
///         format!("/task/{}", self.0).into_bytes().into()
///     }
/// }
///
/// assert!(KeyRange::key(&Task(7)).contains("/task/7"));
/// ```
pub trait IntoBytes {
    /// Returns the bytes of the key or value.
    fn into_bytes(self) -> Bytes;
}

macro_rules! into_bytes {
    ($($type:ty, |$it:ident| $bytes:expr;)*) => {
        $(impl IntoBytes for $type {
            fn into_bytes(self) -> Bytes {
                let $it = self;
                $bytes
            }
        })*
    };
}

into_bytes! {
    &str, |text| Bytes::copy_from_slice(text.as_bytes());
    &String, |text| Bytes::copy_from_slice(text.as_bytes());
    String, |text| Bytes::from(text);
    &[u8], |bytes| Bytes::copy_from_slice(bytes);
    &Vec<u8>, |bytes| Bytes::copy_from_slice(bytes);
    Vec<u8>, |bytes| Bytes::from(bytes);
    &Bytes, |bytes| bytes.clone();
    Bytes, |bytes| bytes;
    BytesMut, |bytes| bytes.freeze();
}

impl<const N: usize> IntoBytes for &[u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

impl<const N: usize> IntoBytes for [u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

/// Item type of iterators over borrowed keys.
impl<'a, T: ?Sized> IntoBytes for &&'a T
where
    &'a T: IntoBytes,
{
    fn into_bytes(self) -> Bytes {
        (*self).into_bytes()
    }
}

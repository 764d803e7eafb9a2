//! Takes constructed values of DER apart, and puts them together again.

use der::{Any, Decode as _, Encode as _, Reader as _, SliceReader, Tag, TagNumber, Tagged as _};

/// Returns the tag of an optional field or an alternative that consists of further elements.
pub(super) const fn constructed(number: u32) -> Tag {
    Tag::ContextSpecific {
        constructed: true,
        number: TagNumber(number),
    }
}

/// Returns the tag of an optional field or an alternative that consists of bytes.
pub(super) const fn primitive(number: u32) -> Tag {
    Tag::ContextSpecific {
        constructed: false,
        number: TagNumber(number),
    }
}

/// Returns the elements that are encoded one after another in `contents`.
pub(super) fn split(contents: &[u8]) -> der::Result<Vec<Any>> {
    let mut reader = SliceReader::new(contents)?;
    let mut elements = Vec::new();
    while !reader.is_finished() {
        elements.push(Any::decode(&mut reader)?);
    }
    Ok(elements)
}

/// Returns the elements of a sequence.
pub(super) fn split_sequence(sequence: &Any) -> der::Result<Vec<Any>> {
    sequence.tag().assert_eq(Tag::Sequence)?;
    split(sequence.value())
}

/// Returns a value with this tag that consists of `elements`.
pub(super) fn join(tag: Tag, elements: &[Any]) -> der::Result<Any> {
    let mut contents = Vec::new();
    for element in elements {
        contents.extend(element.to_der()?);
    }
    Any::new(tag, contents)
}

/// Returns the error for a value that has the wrong number of elements.
pub(super) fn malformed() -> der::Error {
    der::ErrorKind::Failed.into()
}

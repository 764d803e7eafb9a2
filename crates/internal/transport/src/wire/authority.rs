//! Rewrites `:authority` values that the HTTP/2 library would reject.
//!
//! Some gRPC clients send a target that is not a valid URI authority: `#initially=[127.0.0.1:2379]` (Go client 3.5.0),
//! `10.0.0.1:2379,10.0.0.2:2379` (several addresses), `%2Frun%2Fetcd.sock` (a unix socket). The server ignores the
//! value, but h2 resets such a stream.
//!
//! The filter overwrites the value in place by a valid one with the same length, both decoded and encoded. Frames
//! therefore keep their lengths, and so do the entries of HPACK's dynamic table (RFC 7541): h2 evicts entries when the
//! client does, and the rest of the header block stays valid.

use http::uri::Authority;

const NAME: &[u8] = b":authority";
/// Index of [`NAME`] in the static table.
const STATIC_INDEX: usize = 1;
/// Number of entries in the static table. The indexes of the dynamic table follow.
const STATIC_ENTRIES: usize = 61;

/// Replaces unacceptable values of `:authority` in the header blocks of one connection.
#[derive(Debug, Default)]
pub(crate) struct AuthorityFilter {
    /// Bit set of the entries in the dynamic table that are named `:authority`, the newest in the lowest bit. There are
    /// at most 128 entries: the table has 4,096 bytes, the protocol's default, and an entry takes 32 bytes and its
    /// text.
    authority_entries: u128,
}

impl AuthorityFilter {
    /// Filters the next header block, which must be complete.
    pub(crate) fn filter(&mut self, block: &mut [u8]) {
        // Invalid header blocks are left to the library, which closes the connection.
        let _ = self.filter_fields(block);
    }

    /// Walks the fields of a header block (RFC 7541, section 6). Returns `None` if the block is malformed.
    fn filter_fields(&mut self, mut rest: &mut [u8]) -> Option<()> {
        while let Some(&first) = rest.first() {
            let (index_bits, adds_entry) = match first {
                // Indexed field, which contains no text.
                0x80.. => {
                    take_integer(&mut rest, 7)?;
                    continue;
                }
                // Literal field that is added to the dynamic table.
                0x40.. => (6, true),
                // Update of the dynamic table's size.
                0x20.. => {
                    take_integer(&mut rest, 5)?;
                    continue;
                }
                // Literal field that is not added to the table.
                _ => (4, false),
            };

            // The name is an index into the tables, or, if that is 0, follows as text.
            let is_authority = match take_integer(&mut rest, index_bits)? {
                0 => take_text(&mut rest)?
                    .decode()
                    .is_some_and(|name| name == NAME),
                index => self.is_authority(index),
            };
            let mut value = take_text(&mut rest)?;
            if is_authority {
                value.replace_if_invalid();
            }

            if adds_entry {
                self.authority_entries = self.authority_entries << 1 | u128::from(is_authority);
            }
        }
        Some(())
    }

    fn is_authority(&self, index: usize) -> bool {
        let Some(dynamic_index) = index.checked_sub(STATIC_ENTRIES + 1) else {
            return index == STATIC_INDEX;
        };
        dynamic_index < u128::BITS as usize && (self.authority_entries >> dynamic_index) & 1 == 1
    }
}

/// Consumes an HPACK integer, whose prefix is the lowest `bits` of the first byte (RFC 7541, section 5.1).
fn take_integer(rest: &mut &mut [u8], bits: u32) -> Option<usize> {
    let mask = (1 << bits) - 1;
    let mut value = usize::from(*rest.split_off_first_mut()? & mask);
    if value < usize::from(mask) {
        return Some(value);
    }

    // h2 doesn't accept longer integers either.
    for shift in [0, 7, 14, 21] {
        let byte = *rest.split_off_first_mut()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Encoded name or value in a header block.
struct Text<'b> {
    is_huffman: bool,
    bytes: &'b mut [u8],
}

fn take_text<'b>(rest: &mut &'b mut [u8]) -> Option<Text<'b>> {
    let is_huffman = rest.first()? & 0x80 != 0;
    let length = take_integer(rest, 7)?;
    Some(Text {
        is_huffman,
        bytes: rest.split_off_mut(..length)?,
    })
}

impl Text<'_> {
    fn decode(&self) -> Option<Vec<u8>> {
        if self.is_huffman {
            huffman::decode(self.bytes)
        } else {
            Some(self.bytes.to_vec())
        }
    }

    /// Replaces a value that is not a valid authority by a valid one of the same length.
    fn replace_if_invalid(&mut self) {
        let Some(text) = self.decode() else {
            return;
        };
        if Authority::try_from(&text[..]).is_ok() {
            return;
        }

        if self.is_huffman {
            huffman::fill(self.bytes, text.len());
        } else {
            self.bytes.fill(b'0');
        }
    }
}

/// The Huffman code of RFC 7541, appendix B.
mod huffman {
    /// Characters with codes of up to 15 bits, in the order of their codes: all printable ASCII characters except the
    /// backslash.
    pub(super) const CHARACTERS: &[u8; 95] =
        b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz&*,;XZ!\"()?'+|#>\0$@[]~^}<`{";
    /// Number of codes with a length of 1, 2, 3, … bits. HPACK's code is canonical: codes of equal length are
    /// consecutive, and the first one follows from the shorter ones.
    pub(super) const CODES: [usize; 15] = [0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3];

    /// Decodes a text. Returns `None` if it contains a character that is not in [`CHARACTERS`].
    pub(crate) fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
        let mut text = Vec::with_capacity(bytes.len() * 8 / 5);

        // The code read so far, its length, the first code of that length, and the index of its character.
        let mut code = 0;
        let mut length = 0;
        let mut first_code = 0;
        let mut index = 0;
        for bit in bytes.iter().copied().flat_map(bits) {
            code = code << 1 | bit;
            first_code <<= 1;
            let code_count = *CODES.get(length)?;
            length += 1;

            if code < first_code + code_count {
                text.push(*CHARACTERS.get(index + code - first_code)?);
                code = 0;
                length = 0;
                first_code = 0;
                index = 0;
            } else {
                first_code += code_count;
                index += code_count;
            }
        }

        // The rest is padding.
        Some(text)
    }

    /// Returns the bits of a byte, the most significant first.
    fn bits(byte: u8) -> impl Iterator<Item = usize> {
        (0..8)
            .rev()
            .map(move |shift| usize::from(byte >> shift & 1))
    }

    /// Overwrites `bytes` with a Huffman-coded valid authority of exactly `length` characters.
    ///
    /// Leaves them unchanged if there are more bytes than characters. Clients don't Huffman-code such values.
    pub(crate) fn fill(bytes: &mut [u8], length: usize) {
        // The codes of `X` (8 bits), `b` (6 bits) and `B` (7 bits), aligned to the left. The code of `0` is five zero
        // bits.
        const X: u8 = 0b1111_1100;
        const LOWER_B: u8 = 0b100_011 << 2;
        const UPPER_B: u8 = 0b101_1101 << 1;

        // A text of only `0` would leave some bits unused. Each `X` uses up three of them, and a final `b` or `B` the
        // last one or two.
        let Some(spare_bits) = (bytes.len() * 8).checked_sub(length * 5) else {
            return;
        };
        let x_count = spare_bits / 3;
        let leftover_bits = spare_bits % 3;
        if x_count + usize::from(leftover_bits > 0) > length {
            return;
        }

        bytes.fill(0);
        for (index, byte) in bytes.iter_mut().enumerate().take(x_count + 1) {
            *byte = match (index == x_count, leftover_bits) {
                (false, _) => X,
                (true, 0) => 0,
                (true, 1) => LOWER_B,
                (true, _) => UPPER_B,
            };
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::huffman::{CHARACTERS, CODES};
    use super::*;

    pub(crate) fn huffman_encode(text: &[u8]) -> Vec<u8> {
        let mut bits = Vec::new();
        let mut first = 0;
        let mut index = 0;
        let mut codes = std::collections::HashMap::new();
        for (length, count) in CODES.iter().enumerate() {
            first <<= 1;
            for at in 0..*count {
                codes.insert(CHARACTERS[index + at], (first + at, length + 1));
            }
            first += count;
            index += count;
        }

        for character in text {
            let (code, length) = codes[character];
            bits.extend((0..length).rev().map(|shift| (code >> shift & 1) as u8));
        }

        bits.resize(bits.len().next_multiple_of(8), 1);
        bits.chunks(8)
            .map(|bits| bits.iter().fold(0, |byte, bit| byte << 1 | bit))
            .collect()
    }

    /// Encodes a field with a new name, or with the name `:authority` from the static table.
    fn field(first: u8, name: Option<&[u8]>, value: &[u8], is_huffman: bool) -> Vec<u8> {
        let text = |text: &[u8]| {
            let (flag, bytes) = if is_huffman {
                (0x80, huffman_encode(text))
            } else {
                (0, text.to_vec())
            };
            [vec![flag | bytes.len() as u8], bytes].concat()
        };
        match name {
            Some(name) => [vec![first], text(name), text(value)].concat(),
            None => [vec![first | 1], text(value)].concat(),
        }
    }

    /// Returns the value of a block's only field, with a name from the static table.
    fn value(block: &mut [u8]) -> Vec<u8> {
        take_text(&mut &mut block[1..]).unwrap().decode().unwrap()
    }

    const ODD: &[&str] = &[
        "#initially=[127.0.0.1:2379]",
        "#initially=[https://10.0.0.1:2379;https://10.0.0.2:2379;https://10.0.0.3:2379]",
        "127.0.0.1:1,127.0.0.1:2",
        "http://127.0.0.1:2379",
        "%2Frun%2Fx.sock",
        "/",
        "a b",
    ];

    #[test]
    fn only_invalid_authorities_are_replaced_with_equal_length() {
        for is_huffman in [false, true] {
            for first in [0x40, 0, 0x10] {
                for odd in ODD {
                    let before = field(first, None, odd.as_bytes(), is_huffman);
                    let mut block = before.clone();
                    AuthorityFilter::default().filter(&mut block);
                    assert_eq!(block.len(), before.len());
                    let text = value(&mut block);
                    assert_eq!(text.len(), odd.len(), "{odd}");
                    Authority::try_from(&text[..]).unwrap_or_else(|error| panic!("{odd}: {error}"));
                }

                for fine in ["localhost", "127.0.0.1:2379", "[::1]:2379", "a.example"] {
                    let before = field(first, None, fine.as_bytes(), is_huffman);
                    let mut block = before.clone();
                    AuthorityFilter::default().filter(&mut block);
                    assert_eq!(block, before);
                }
            }
        }
    }

    #[test]
    fn names_are_recognized_in_every_form() {
        for is_huffman in [false, true] {
            let mut filter = AuthorityFilter::default();
            let mut first = field(0x40, Some(NAME), b"a:1,b:2", is_huffman);
            filter.filter(&mut first);
            assert_ne!(first, field(0x40, Some(NAME), b"a:1,b:2", is_huffman));

            // Invalid values of other fields stay unchanged.
            let other = field(0x40, Some(b"x-other"), b"a:1,b:2", is_huffman);
            let mut block = other.clone();
            filter.filter(&mut block);
            assert_eq!(block, other);

            // The authority is now the second newest entry of the dynamic table, and the other field the newest.
            for (index, is_authority) in [(63, true), (62, false)] {
                let before = [
                    &[0x0f, index - 15][..],
                    &field(0, None, b"a:1,b:2", is_huffman)[1..],
                ]
                .concat();
                let mut block = before.clone();
                filter.filter(&mut block);
                assert_eq!(block != before, is_authority, "{index}");
            }
        }
    }

    #[test]
    fn every_length_that_huffman_coding_saves_can_be_filled() {
        for length in 1..100_usize {
            for bytes in (length * 5).div_ceil(8)..=length {
                let mut coded = vec![0xaa; bytes];
                huffman::fill(&mut coded, length);
                let text = huffman::decode(&coded).unwrap();
                assert_eq!(text.len(), length, "{bytes} bytes");
                Authority::try_from(&text[..]).unwrap();
            }
        }
    }

    #[test]
    fn truncated_header_blocks_are_harmless() {
        let whole = [
            field(0x40, Some(NAME), b"a:1,b:2", true),
            field(0x40, None, b"#", false),
            vec![0x82, 0x3f, 0xe1, 0x1f],
        ];
        let whole = whole.concat();
        for length in 0..whole.len() {
            AuthorityFilter::default().filter(&mut whole[..length].to_vec());
        }
        AuthorityFilter::default().filter(&mut [0xff; 20]);
        AuthorityFilter::default().filter(&mut [0x41, 0xff, 0xff, 0xff, 0xff, 0x7f]);
    }
}

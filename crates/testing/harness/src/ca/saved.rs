//! PEM files as people, editors and Windows save them.

/// A way to save a file: its name, and what it does to a PEM text.
pub type Form = (&'static str, fn(&str) -> Vec<u8>);

/// The forms in which a file must give the same result as the clean one, also if several such files are joined.
pub const FORMS: [Form; 9] = [
    ("no last line end", |pem| pem.trim_end().into()),
    ("CRLF", |pem| with_crlf(pem).into()),
    ("CR", |pem| pem.replace('\n', "\r").into()),
    ("a byte order mark", |pem| format!("\u{feff}{pem}").into()),
    ("UTF-16, little-endian", |pem| utf_16(pem, u16::to_le_bytes)),
    ("UTF-16, big-endian", |pem| utf_16(pem, u16::to_be_bytes)),
    ("indented, with spaces at line ends", |pem| {
        format!("  {}", pem.replace('\n', " \n\t")).into()
    }),
    ("one line", |pem| pem.replace('\n', " ").into()),
    ("a comment in a code page", |pem| {
        [b"friendlyName: M\xfcller\r\n", pem.as_bytes()].concat()
    }),
];

fn with_crlf(pem: &str) -> String {
    pem.replace('\n', "\r\n")
}

fn utf_16(pem: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let marked = format!("\u{feff}{}", with_crlf(pem));
    marked.encode_utf16().flat_map(to_bytes).collect()
}

//! Reads a folder in which each file is a value, and its path is the name.

use std::fs;
use std::io;
use std::path::Path;

use bytes::Bytes;
use stentor_conventions::text;

use super::Values;
use crate::escape;
use crate::failure::{CliFailure, Exit, Result, io_text};

/// Says whether the files of a folder are stored as normalized text or byte for byte.
#[derive(Clone, Copy)]
pub(super) enum Content {
    /// Text gives the same value whichever editor has saved it; see [`as_typed`].
    AsTyped,
    Exact,
}

/// Reads all files in and below a folder.
pub(super) fn read(folder: &Path, content: Content) -> Result<Values> {
    let root = fs::canonicalize(folder).map_err(|error| read_failure(folder, &error))?;
    let mut reader = FolderReader {
        root: &root,
        content,
        values: Values::new(),
    };
    reader.read_folder(folder, b"")?;

    if reader.values.is_empty() {
        return Err(CliFailure::input(format!(
            "{} has no files. To delete all keys, use `del --prefix`",
            folder.display()
        )));
    }
    Ok(reader.values)
}

struct FolderReader<'a> {
    root: &'a Path,
    content: Content,
    values: Values,
}

impl FolderReader<'_> {
    /// Reads the files in and below a folder. `start` is the path of that folder within the root.
    fn read_folder(&mut self, folder: &Path, start: &[u8]) -> Result<()> {
        let entries = fs::read_dir(folder).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in entries.map_err(|error| read_failure(folder, &error))? {
            let file_name = entry.file_name();
            let path = entry.path();
            if is_litter(&file_name.to_string_lossy()) {
                // Don't report git's own files, since every checkout has them.
                if !file_name.as_encoded_bytes().starts_with(b".git") {
                    eprintln!(
                        "Ignoring {}.",
                        escape::word(path.as_os_str().as_encoded_bytes())
                    );
                }
                continue;
            }

            let name = [start, file_name.as_encoded_bytes()].concat();
            let failure = |error| read_failure(&path, &error);
            if self.kind_of(&entry).map_err(failure)?.is_dir() {
                self.read_folder(&path, &[&name[..], b"/"].concat())?;
                continue;
            }

            let bytes = fs::read(&path).map_err(failure)?;
            let value = match self.content {
                Content::AsTyped => as_typed(bytes),
                Content::Exact => bytes.into(),
            };
            self.values.insert(name.into(), value);
        }
        Ok(())
    }

    /// Returns whether an entry is a file or a folder, after following a link. Fails for anything else.
    fn kind_of(&self, entry: &fs::DirEntry) -> io::Result<fs::FileType> {
        let mut kind = entry.file_type()?;
        if kind.is_symlink() {
            // A link in a pull request could otherwise print the secrets of a CI job, or copy them to the store.
            let target = fs::canonicalize(entry.path())
                .map_err(|_| io::Error::other("it is a link that leads nowhere"))?;
            if !target.starts_with(self.root) {
                return Err(io::Error::other(
                    "it is a link that leads out of the folder",
                ));
            }
            kind = fs::metadata(target)?.file_type();
        }

        if kind.is_file() || kind.is_dir() {
            Ok(kind)
        } else {
            Err(io::Error::other("it is neither a file nor a folder"))
        }
    }
}

/// Returns whether git, an editor or a file manager has made a file.
fn is_litter(name: &str) -> bool {
    name.starts_with('.')
        || ["~", ".bak", ".orig", ".swp"]
            .iter()
            .any(|end| name.ends_with(end))
        || (name.starts_with('#') && name.ends_with('#'))
        || matches!(name, "Thumbs.db" | "desktop.ini")
}

/// Converts a text to UTF-8 with line feeds. A single line loses its line end, which most editors add unasked. Anything
/// but text stays as it is.
fn as_typed(bytes: Vec<u8>) -> Bytes {
    let text = match text::decode(&bytes) {
        Ok(text) if !text.contains('\0') => text.replace("\r\n", "\n"),
        _ => return bytes.into(),
    };

    match text.split_once('\n') {
        Some((line, rest)) if rest.trim_ascii().is_empty() => {
            Bytes::copy_from_slice(line.as_bytes())
        }
        _ => text.into(),
    }
}

pub(super) fn read_failure(path: &Path, error: &io::Error) -> CliFailure {
    CliFailure::new(
        Exit::Io,
        format!("can't read {}: {}", path.display(), io_text(error)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_gives_the_same_value_however_it_was_saved() {
        for (typed, value) in [
            ("007", "007"),
            ("é \n", "é "),
            ("\n", ""),
            ("a\n\nb\n", "a\n\nb\n"),
        ] {
            let windows = format!("\u{feff}{}", typed.replace('\n', "\r\n"));
            let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for saved in [typed.into(), windows.into(), utf16] {
                assert_eq!(as_typed(saved), value);
            }
        }
    }

    #[test]
    fn other_data_stays_as_it_is() {
        for bytes in [&b"\x89PNG\r\n"[..], b"a\0\r\n", b"\xff\xfe\n"] {
            assert_eq!(as_typed(bytes.into()), bytes);
        }
    }
}

use std::ffi::OsString;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use stentor_client::{Client, Conditional, KeyValue, Revision, txn};
use stentor_conventions::text;

use crate::cmd::bytes;
use crate::cmd::exec::{describe_exit, quote_path, shell};
use crate::failure::{CliFailure, Result};
use crate::interrupts::Interrupts;
use crate::print::{show, show_styled};
use crate::session::Session;
use crate::{escape, os};

/// Change the value of a key in your editor
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Runs $VISUAL or $EDITOR, and saves the text unless somebody has changed the key meanwhile. If it can't be saved, it stays \
in a file. So does an empty text, and JSON that has become invalid. \
A missing key is created, and a key keeps its lease. A value that had no line end at its end gets none.

Example:
  EDITOR='code --wait' stentorctl edit /app/limits.json")]
pub(crate) struct EditArgs {
    /// Key to edit
    #[arg(id = "KEY")]
    key: OsString,
}

const DEFAULT_EDITOR: &str = if cfg!(windows) { "notepad" } else { "vi" };

impl EditArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let key = bytes(&self.key);
        let client = session.client()?;
        let original = client.get(&key).await?;
        let text = match &original {
            Some(pair) => pair
                .value_str()
                .filter(|text| !text.contains('\0'))
                .ok_or_else(not_text)?,
            None => "",
        };

        let draft = Draft::create(&key, text)?;
        let edited = run_editor(&draft.file).await;
        let saved = match (edited, draft.value(text)) {
            (Ok(()), Ok(value)) if value == text => {
                eprintln!(
                    "Nothing was changed. If your editor is still open, it needs a flag such as `code --wait`."
                );
                Ok(())
            }
            (Err(failure), Ok(value)) if value == text => {
                draft.remove();
                return Err(failure);
            }
            (Ok(()), Ok(value)) => match likely_mistake(&value, text) {
                Some(mistake) => Err(CliFailure::input(format!(
                    "nothing was saved, since {mistake}"
                ))),
                None => save(&client, &key, original.as_ref(), value.into(), session).await,
            },
            (Err(failure), _) | (_, Err(failure)) => Err(failure),
        };

        match saved {
            Ok(()) => draft.remove(),
            Err(_) => draft.keep(text, &key, session),
        }
        saved
    }
}

/// Says why an edit is probably not what the user wants every program to get.
fn likely_mistake(edited: &str, original: &str) -> Option<String> {
    if edited.is_empty() {
        return Some("the text is empty".to_owned());
    }

    let parse = serde_json::from_str::<serde::de::IgnoredAny>;
    let was_json = original.trim_start().starts_with(['{', '[']) && parse(original).is_ok();
    let error = parse(edited).err().filter(|_| was_json)?;
    Some(format!("the text is no longer JSON: {error}"))
}

fn not_text() -> CliFailure {
    CliFailure::unsupported(
        "the value isn't text, so an editor could damage it. Use `put KEY < FILE`",
    )
}

/// The file that the editor gets. Only [`Draft::remove`] deletes it, so that it survives whatever ends this program.
struct Draft {
    folder: PathBuf,
    file: PathBuf,
}

impl Draft {
    fn create(key: &[u8], text: &str) -> Result<Draft> {
        // Editors choose their highlighting by the name, and leave their own files beside it.
        let last_segment = key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let name = Some(escape::file_name(last_segment)).filter(|name| !name.is_empty());
        let folder = os::private_temporary_folder("stentorctl-edit-")?;
        let file = folder.join(name.as_deref().unwrap_or("value"));

        let mut options = os::private_file_options();
        options
            .create_new(true)
            .open(&file)?
            .write_all(text.as_bytes())?;
        Ok(Draft { folder, file })
    }

    /// Returns the edited value.
    fn value(&self, original: &str) -> Result<String> {
        Ok(without_additions(&text::read(&self.file)?, original))
    }

    fn remove(self) {
        // A draft that can't be removed is private and harmless, so that isn't worth an error.
        let _ = fs::remove_dir_all(self.folder);
    }

    /// Tells the user where the text is, and how to save it.
    fn keep(self, original: &str, key: &[u8], session: &Session) {
        // `put` stores the file exactly, so give it a copy without what the editor has added.
        let exact = self.file.with_added_extension("exact");
        let file = match self.value(original) {
            Ok(value) if fs::write(&exact, &value).is_ok() => exact,
            _ => self.file,
        };

        let file = quote_path(&file);
        let put = session.command_line(&format!("put {}", escape::last_argument(key)));
        eprintln!(
            "Your text is in {file}. To save it, whatever the key has then:\n  {put} < {file}"
        );
    }
}

/// Undoes what editors do to a text unasked: they add a last line end, and convert line ends. `edited` has lost its byte
/// order mark.
fn without_additions(edited: &str, original: &str) -> String {
    let mut value = edited.to_owned();
    if !original.contains('\r') {
        value = value.replace("\r\n", "\n");
    }
    if original.starts_with('\u{feff}') {
        value.insert(0, '\u{feff}');
    }

    // A new value with several lines keeps its last line end, as it would in a file.
    let without_end = value.strip_suffix("\r\n").or(value.strip_suffix('\n'));
    match without_end {
        Some(rest)
            if !original.ends_with('\n') && (!original.is_empty() || !rest.contains('\n')) =>
        {
            rest.to_owned()
        }
        _ => value,
    }
}

async fn run_editor(file: &Path) -> Result<()> {
    let editor = ["VISUAL", "EDITOR"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok().filter(|editor| !editor.is_empty()))
        .unwrap_or_else(|| DEFAULT_EDITOR.to_owned());
    let mut command = shell(&format!("{editor} {}", quote_path(file)));

    // Ctrl-C is meant for the editor.
    let _interrupts = Interrupts::listen()?;
    let status = tokio::task::spawn_blocking(move || command.status()).await;
    match status.map_err(std::io::Error::other)?? {
        status if status.success() => Ok(()),
        status => Err(CliFailure::error(format!(
            "nothing was saved, since the editor `{editor}` has failed ({}). EDITOR chooses another",
            describe_exit(status)
        ))),
    }
}

/// Writes the value and shows the difference. If the key has changed meanwhile, shows that change and fails.
async fn save(
    client: &Client,
    key: &Bytes,
    original: Option<&KeyValue>,
    value: Bytes,
    session: &Session,
) -> Result<()> {
    let known = original.map_or(Revision::ZERO, KeyValue::mod_revision);
    let lease = original.and_then(KeyValue::lease);
    let put = match lease {
        Some(lease) => txn::put(key, &value).lease(lease),
        None => txn::put(key, &value),
    };
    let request = client.txn().when(txn::key(key).mod_revision().eq(known));

    match request.then(put).or_else(txn::get(key)).await? {
        Conditional::Done(outcome) => {
            let saved = KeyValue::new(key, value);
            let saved = match lease {
                Some(lease) => saved.with_lease(lease),
                None => saved,
            };
            show_styled(session.printer.value_changes(original, Some(&saved)))?;
            let verb = if original.is_some() {
                "Saved"
            } else {
                "Created the key"
            };
            show(format!("{verb} at revision {}.\n", outcome.revision))
        }
        Conditional::Lost(outcome) => {
            show_styled(session.printer.value_changes(original, outcome.pair(0)))?;
            let how = if outcome.pair(0).is_some() {
                "changed"
            } else {
                "deleted"
            };
            Err(CliFailure::error(format!(
                "nothing was saved, since somebody has {how} the key meanwhile, as shown above"
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_gets_only_what_the_user_has_typed() {
        for (original, edited, value) in [
            ("on", "off\n", "off"),
            ("on", "off\r\n", "off"),
            ("on", "off\n\n", "off\n"),
            ("a\nb", "a\r\nc\r\n", "a\nc"),
            ("a\n", "b\n", "b\n"),
            ("a\r\nb\n", "a\r\nc\n", "a\r\nc\n"),
            ("\u{feff}a", "b", "\u{feff}b"),
            ("", "new\n", "new"),
            ("", "two\nlines\n", "two\nlines\n"),
        ] {
            assert_eq!(without_additions(edited, original), value, "{original:?}");
        }
    }
}

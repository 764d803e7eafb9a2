//! Passwords in files and on standard input. All programs must read the same password from the same file.

use std::io;
use std::path::Path;

use crate::text::{self, NotText};

/// The reason why a text doesn't say clearly what the password is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// The encoding is wrong.
    #[error(transparent)]
    NotText(#[from] NotText),
    /// More than one line could be the password.
    #[error("there are several lines: remove all but the one with the password")]
    SeveralLines,
    /// A new password has characters that its author has probably not seen.
    #[error("the password begins or ends with a space or another invisible character: remove it")]
    InvisibleEnds,
}

/// Returns the password in a text, which is its only line that isn't blank. Without one, the password is empty.
///
/// # Errors
/// Fails if there are several such lines, or if the text was in another encoding.
pub fn parse(text: &str) -> Result<&str, PasswordError> {
    text::refuse_nul(text)?;

    let mut lines = text
        .split(['\r', '\n'])
        .filter(|line| !line.trim().is_empty());
    match (lines.next(), lines.next()) {
        (password, None) => Ok(password.unwrap_or_default()),
        (_, Some(_)) => Err(PasswordError::SeveralLines),
    }
}

/// Reads the password in a file.
///
/// # Errors
/// Fails if the file can't be read, and with the errors of [`parse`].
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    match parse(&text::read(path)?) {
        Ok(password) => Ok(password.to_owned()),
        Err(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
    }
}

/// Checks a password that is about to be set from a file. A login needs no check, since a wrong password fails at once.
///
/// # Errors
/// Fails if the password begins or ends with something that an editor doesn't show. For example, `echo secret > FILE`
/// on Windows writes a space after the word.
pub fn check_new(password: &str) -> Result<(), PasswordError> {
    let is_invisible =
        |c: char| c.is_whitespace() || c.is_control() || matches!(c, '\u{200b}' | '\u{feff}');
    if password.starts_with(is_invisible) || password.ends_with(is_invisible) {
        return Err(PasswordError::InvisibleEnds);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_ends_and_blank_lines_are_not_part_of_a_password() {
        for text in ["a b", "a b\n", "a b\r\n", "a b\r", "\r\na b\n \n\n"] {
            assert_eq!(parse(text), Ok("a b"), "{text:?}");
        }
    }

    #[test]
    fn unclear_passwords_are_refused() {
        assert_eq!(parse("# root\nsecret\n"), Err(PasswordError::SeveralLines));
        assert_eq!(parse("p\0w\0"), Err(NotText.into()));
    }

    #[test]
    fn spaces_at_the_ends_are_kept_for_a_login_but_never_set() {
        for password in ["secret ", "\tsecret", "secret\u{a0}"] {
            assert_eq!(parse(password), Ok(password));
            assert_eq!(check_new(password), Err(PasswordError::InvisibleEnds));
        }
        assert_eq!(check_new("open sesame"), Ok(()));
    }
}

//! `--initial-root-password-file`: the password that a new cluster begins with.

use std::fmt;

use stentor_conventions::password;
use stentor_node::MAX_PASSWORD_BYTES;

use super::error::{ConfigError, refused};
use super::flags;
use super::values::Values;

/// The password of the user `root` in a new cluster. `Debug` omits it.
#[derive(Clone)]
pub struct RootPassword(pub(crate) String);

impl fmt::Debug for RootPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RootPassword")
    }
}

/// Reads the password, if a file is configured.
pub(super) fn root_password(values: &Values) -> Result<Option<RootPassword>, ConfigError> {
    let flag = flags::INITIAL_ROOT_PASSWORD_FILE;
    if !values.is_given(flag) {
        return Ok(None);
    }

    // An empty path fails too. It is probably a template's mistake, and must not leave the cluster open.
    let path = values.text(flag);
    let password = password::read(path)
        .map_err(|error| refused!("--{flag}: {path:?} can't be read: {error}"))?;

    password::check_new(&password).map_err(|error| refused!("--{flag}: in {path}, {error}"))?;
    if !(1..=MAX_PASSWORD_BYTES).contains(&password.len()) {
        return Err(refused!(
            "--{flag}: the password in {path} must have 1 to {MAX_PASSWORD_BYTES} bytes"
        ));
    }
    Ok(Some(RootPassword(password)))
}

#[cfg(test)]
mod tests {
    use super::super::Config;

    fn load(content: impl AsRef<[u8]>) -> Option<Config> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        let flag = format!("--initial-root-password-file={}", file.path().display());
        Config::from_flags(&[&flag]).ok()
    }

    #[test]
    fn the_password_is_read_without_its_line_break_and_never_shown() {
        let config = load("open sesame\r\n").unwrap();
        assert!(!format!("{config:?}").contains("sesame"));
        assert_eq!(config.root_password.unwrap().0, "open sesame");
    }

    #[test]
    fn a_password_that_cannot_be_used_prevents_the_start() {
        assert!(load("\n").is_none());
        assert!(load("secret \r\n").is_none());
        assert!(load("x".repeat(73)).is_none());
        assert!(Config::from_flags(&["--initial-root-password-file="]).is_err());
    }
}

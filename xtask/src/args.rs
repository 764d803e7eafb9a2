//! Arguments of a command. clap would take ten times as long to compile as all of xtask.

use std::ffi::OsString;
use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, Result, bail};

/// Arguments that haven't been taken yet. Each command ends with [`finish`](Args::finish), or passes the
/// [`rest`](Args::rest) to a program that checks it, so a misspelt flag is never ignored.
pub(crate) struct Args {
    own: pico_args::Arguments,
    /// The words after `--`, which are never taken as flags of xtask.
    after_dashes: Vec<OsString>,
}

impl Args {
    pub(crate) fn new(words: impl IntoIterator<Item = impl Into<OsString>>) -> Args {
        let mut words = words.into_iter().map(Into::into);
        let own = words.by_ref().take_while(|word| word != "--").collect();
        Args {
            own: pico_args::Arguments::from_vec(own),
            after_dashes: words.collect(),
        }
    }

    pub(crate) fn flag(&mut self, name: &'static str) -> bool {
        self.own.contains(name)
    }

    pub(crate) fn value<T: FromStr<Err: Display>>(
        &mut self,
        name: &'static str,
    ) -> Result<Option<T>> {
        self.own
            .opt_value_from_str(name)
            .with_context(|| format!("invalid {name}"))
    }

    /// Takes a path and makes it absolute, since programs are started in other directories.
    pub(crate) fn path(&mut self, name: &'static str) -> Result<Option<PathBuf>> {
        Ok(self
            .value::<PathBuf>(name)?
            .map(std::path::absolute)
            .transpose()?)
    }

    /// Takes the first remaining word, unless it is a flag.
    pub(crate) fn word(&mut self) -> Result<Option<String>> {
        Ok(self.own.subcommand()?)
    }

    pub(crate) fn rest(self) -> Vec<OsString> {
        [self.own.finish(), self.after_dashes].concat()
    }

    pub(crate) fn finish(self) -> Result<()> {
        match self.rest().first() {
            Some(word) => bail!("unexpected argument {word:?}: see --help"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_after_two_dashes_are_passed_on() {
        let mut args = Args::new(["--seed=7", "--name", "a", "--", "--help"]);
        assert_eq!(args.value("--seed").unwrap(), Some(7));
        assert!(!args.flag("--help"));
        assert_eq!(args.rest(), ["--name", "a", "--help"]);
    }

    #[test]
    fn a_misspelt_flag_is_an_error() {
        let mut args = Args::new(["--ful"]);
        assert!(!args.flag("--full"));
        assert_eq!(args.word().unwrap(), None);
        assert!(args.finish().is_err());
    }
}

//! Descriptions of failures that keep their cause.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

/// Description of a failure. Its [`source`](StdError::source) is the error that caused it, if there is one.
#[derive(Clone)]
pub struct Reason {
    text: String,
    /// An error, and the position of the cause in its chain of sources. The whole error is kept, since a source can
    /// only be borrowed from it.
    cause: Option<(Arc<dyn StdError + Send + Sync>, usize)>,
}

/// Any error, for example that of a function of the program.
pub(crate) type BoxError = Box<dyn StdError + Send + Sync>;

impl Reason {
    /// Describes an error with all of its causes.
    pub(crate) fn of(error: impl Into<BoxError>) -> Reason {
        Reason::within(error.into(), 0)
    }

    /// Describes the source at this position in the chain of an error.
    pub(crate) fn within(error: BoxError, position: usize) -> Reason {
        let text = chain(&*error)
            .nth(position)
            .map(describe)
            .unwrap_or_default();
        Reason {
            text,
            cause: Some((error.into(), position)),
        }
    }

    /// Replaces the text, and keeps the cause.
    pub(crate) fn with_text(self, text: impl Into<String>) -> Reason {
        Reason {
            text: text.into(),
            ..self
        }
    }

    /// Puts what has failed in front of the text.
    pub(crate) fn context(self, what: impl fmt::Display) -> Reason {
        let text = format!("{what}: {self}");
        self.with_text(text)
    }

    /// Returns the text without `cause`, for an error report that prints the cause separately.
    ///
    /// The text consists of one clause per endpoint, as in `a: cause; b: other cause`. Only the clauses that end in
    /// `cause` are shortened.
    pub(crate) fn without(&self, cause: Option<&(dyn StdError + 'static)>) -> String {
        let Some(cause) = cause.map(describe) else {
            return self.text.clone();
        };

        // With separators at both ends, the first and the last clause need no special case.
        let text = format!(": {self}; ").replace(&format!(": {cause}; "), "; ");
        text.trim_matches([':', ';', ' ']).to_owned()
    }

    /// Returns the text, which includes that of the cause.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

/// Returns an error and its sources.
pub(crate) fn chain<'a>(
    first: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(first), |&error| error.source())
}

/// Formats an error with its sources, without repeating those that its message includes.
pub(crate) fn describe(error: &(dyn StdError + 'static)) -> String {
    let mut text = error.to_string();
    for source in chain(error).skip(1).map(ToString::to_string) {
        if !text.contains(&source) {
            text = format!("{text}: {source}");
        }
    }

    // rustls ends this message with a link to its manual, which doesn't help with a server that has crashed.
    if let Some(link) = text.find(": https://docs.rs/rustls/") {
        text.truncate(link);
    }
    text
}

impl From<String> for Reason {
    fn from(text: String) -> Reason {
        Reason { text, cause: None }
    }
}

impl From<&str> for Reason {
    fn from(text: &str) -> Reason {
        text.to_owned().into()
    }
}

/// Compares the texts.
impl PartialEq for Reason {
    fn eq(&self, other: &Reason) -> bool {
        self.text == other.text
    }
}

impl Eq for Reason {}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

impl StdError for Reason {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        let (error, position) = self.cause.as_ref()?;
        chain(&**error).nth(*position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_causes_are_left_out() {
        let refused = Reason::of("refused");
        assert_eq!(refused.without(refused.source()), "");
        let all = refused.with_text("a: refused by a proxy; b: refused; use https://; c: refused");
        assert_eq!(
            all.without(all.source()),
            "a: refused by a proxy; b; use https://; c"
        );
        assert_eq!(all.without(None), all.as_str());
    }

    #[test]
    fn a_link_to_the_manual_of_rustls_is_left_out() {
        let closed = "peer closed connection without sending TLS close_notify";
        let error = std::io::Error::other(format!(
            "{closed}: https://docs.rs/rustls/latest/rustls/manual/"
        ));
        assert_eq!(Reason::of(error).as_str(), closed);
    }
}

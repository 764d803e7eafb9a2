/// Errors of setting and reading failpoint terms.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// There is no failpoint with this name.
    #[error("there is no failpoint {0}")]
    Unknown(String),
    /// The failpoint has no terms.
    #[error("failpoint {0} is not set")]
    Unset(String),
    /// The terms have a syntax error.
    #[error("cannot read `{text}`: expected {expected} at `{rest}`")]
    Malformed {
        /// The whole input.
        text: String,
        /// The remaining input at which parsing failed.
        rest: String,
        /// Description of the expected syntax.
        expected: &'static str,
    },
}

//! Definition of a fuzz target.

/// Result of decoding an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The input was decoded.
    Accepted,
    /// The input was refused with an error.
    Refused,
}

impl Outcome {
    /// Converts a result; `Ok` means accepted.
    pub fn of<T, E>(result: &Result<T, E>) -> Outcome {
        if result.is_ok() {
            Outcome::Accepted
        } else {
            Outcome::Refused
        }
    }
}

/// A decoder under test.
#[derive(Clone, Copy)]
pub struct Target {
    /// Name of the target and its test.
    pub name: &'static str,
    /// Decodes an input. Panics if the decoder violates a guarantee.
    pub decode: fn(&[u8]) -> Outcome,
    /// Valid inputs to start from, covering as many kinds as possible.
    pub samples: fn() -> Vec<Vec<u8>>,
    /// True if some inputs are refused.
    pub refuses: bool,
    /// Duration of an input relative to most targets. Fewer inputs are run for expensive targets.
    pub cost: u64,
}

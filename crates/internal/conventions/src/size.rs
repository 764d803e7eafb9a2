//! Sizes with units, for flags and tools: `512KiB`, `8GB`, `1.5Gi`.

use crate::duration::{is_decimal, is_digit_or_dot, multiply};

/// Reason why a text is not a size.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseSizeError {
    /// The text is neither a whole number of bytes nor a number with a unit.
    #[error("it is not a size such as 1048576, 512MB or 8GiB")]
    Syntax,
    /// The unit is unknown.
    #[error("{0} is not a unit: use B, kB, MB, GB, TB, KiB, MiB, GiB or TiB")]
    UnknownUnit(String),
    /// The size exceeds `i64::MAX` bytes.
    #[error("it is too large")]
    TooLarge,
}

/// Parses a size, and returns it in bytes.
///
/// `kB`, `MB`, `GB` and `TB` are powers of 1,000; `KiB`, `MiB`, `GiB` and `TiB` are powers of 1,024. Case doesn't
/// matter, and the `B` is optional.
///
/// ```
/// use stentor_conventions::parse_size;
///
/// assert_eq!(parse_size("8GB"), Ok(8_000_000_000));
/// assert_eq!(parse_size("8GiB"), Ok(8 << 30));
/// ```
///
/// # Errors
/// The text is not a size, or the size is too large.
pub fn parse_size(text: &str) -> Result<u64, ParseSizeError> {
    let (number, unit) = text.split_at(text.find(|c| !is_digit_or_dot(c)).unwrap_or(text.len()));
    if !is_decimal(number) {
        return Err(ParseSizeError::Syntax);
    }

    let unit = unit.trim_start();
    let lower = unit.to_ascii_lowercase();
    let unit_bytes = match lower.strip_suffix('b').unwrap_or(&lower) {
        // A fraction of a byte most likely means that the unit was forgotten.
        "" if number.contains('.') => return Err(ParseSizeError::Syntax),
        "" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "t" => 1_000_000_000_000,
        "ki" => 1 << 10,
        "mi" => 1 << 20,
        "gi" => 1 << 30,
        "ti" => 1 << 40,
        _ => return Err(ParseSizeError::UnknownUnit(unit.to_owned())),
    };

    multiply(number, unit_bytes)
        .filter(|size| i64::try_from(*size).is_ok())
        .ok_or(ParseSizeError::TooLarge)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        use ParseSizeError::{Syntax, TooLarge, UnknownUnit};
        for (text, size) in [
            ("0", Ok(0)),
            ("17B", Ok(17)),
            ("2kB", Ok(2_000)),
            ("8 gb", Ok(8_000_000_000)),
            ("8Gi", Ok(8 << 30)),
            ("1.5MiB", Ok(3 << 19)),
            ("", Err(Syntax)),
            ("GB", Err(Syntax)),
            ("-1", Err(Syntax)),
            ("1.5", Err(Syntax)),
            ("1,5GB", Err(UnknownUnit(",5GB".to_owned()))),
            ("9000000TiB", Err(TooLarge)),
        ] {
            assert_eq!(parse_size(text), size, "{text:?}");
        }
    }
}

//! Durations in Go's notation, as used by the flags and tools of etcd: `100ms`, `1m30s`, `1.5h`. There are also
//! days of 24 hours, and weeks: `7d`, `2w`.

use std::time::Duration;

/// Reason why a text is not a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseDurationError {
    /// The text is not a sequence of numbers with units.
    #[error("it is not a duration such as 100ms or 1m30s")]
    Syntax,
    /// A number other than a lone 0 has no unit.
    #[error("it has no unit: write 100ms or 5s")]
    MissingUnit,
    /// The unit is not ns, us, ms, s, m, h, d or w.
    #[error("{0} is not a unit: use ns, us, ms, s, m, h, d or w")]
    UnknownUnit(String),
    /// The duration is negative.
    #[error("it is negative")]
    Negative,
    /// The duration exceeds Go's maximum of 292 years.
    #[error("it is longer than 292 years")]
    TooLong,
}

/// Parses a duration.
///
/// ```
/// use std::time::Duration;
/// use stentor_conventions::parse_duration;
///
/// assert_eq!(parse_duration("1m30s"), Ok(Duration::from_secs(90)));
/// assert!(parse_duration("90").is_err());
/// ```
///
/// # Errors
/// The text is not a duration, or the duration is negative or too long.
pub fn parse_duration(text: &str) -> Result<Duration, ParseDurationError> {
    let (is_negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    if rest.is_empty() {
        return Err(ParseDurationError::Syntax);
    }

    let mut nanos = 0_u64;
    while !rest.is_empty() {
        let (number, tail) =
            rest.split_at(rest.find(|c| !is_digit_or_dot(c)).unwrap_or(rest.len()));
        if !is_decimal(number) {
            return Err(ParseDurationError::Syntax);
        }
        let (unit, tail) = tail.split_at(tail.find(is_digit_or_dot).unwrap_or(tail.len()));

        nanos = multiply(number, unit_nanos(unit)?)
            .and_then(|part| nanos.checked_add(part))
            .filter(|sum| i64::try_from(*sum).is_ok())
            .ok_or(ParseDurationError::TooLong)?;
        rest = tail;
    }

    if is_negative && nanos > 0 {
        Err(ParseDurationError::Negative)
    } else {
        Ok(Duration::from_nanos(nanos))
    }
}

pub(crate) fn is_digit_or_dot(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

/// Returns whether digits and dots form a number.
pub(crate) fn is_decimal(number: &str) -> bool {
    number.contains(|c: char| c.is_ascii_digit()) && number.matches('.').count() <= 1
}

/// Multiplies a decimal number by a unit, and rounds down. Returns `None` if the result is too large.
pub(crate) fn multiply(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole = if whole.is_empty() {
        0
    } else {
        whole.parse::<u64>().ok()?
    };

    // All units are below 10^15, so further digits have no effect.
    let fraction = fraction.get(..15).unwrap_or(fraction);
    let numerator = if fraction.is_empty() {
        0
    } else {
        fraction.parse::<u128>().ok()?
    };
    let fraction_value = numerator * u128::from(unit) / 10_u128.pow(fraction.len() as u32);

    whole
        .checked_mul(unit)?
        .checked_add(u64::try_from(fraction_value).ok()?)
}

fn unit_nanos(unit: &str) -> Result<u64, ParseDurationError> {
    Ok(match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        "d" => 86_400_000_000_000,
        "w" => 604_800_000_000_000,
        "" => return Err(ParseDurationError::MissingUnit),
        _ => return Err(ParseDurationError::UnknownUnit(unit.to_owned())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_durations_are_parsed_exactly() {
        for (text, nanos) in [
            ("100ms", 100_000_000),
            ("1m30s", 90_000_000_000),
            ("1.5h", 5_400_000_000_000),
            (".5s", 500_000_000),
            ("5.s", 5_000_000_000),
            ("+2s", 2_000_000_000),
            ("5us", 5_000),
            ("5µs", 5_000),
            ("7ns", 7),
            ("5.002840765s", 5_002_840_765),
            ("0.3333333333333333333h", 1_199_999_999_999),
            ("2h0m0s", 7_200_000_000_000),
            ("600000000000ns", 600_000_000_000),
            ("1d12h", 129_600_000_000_000),
            ("2w", 1_209_600_000_000_000),
            ("0", 0),
            ("0s", 0),
            ("-0s", 0),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_nanos(nanos)),
                "{text:?}"
            );
        }
    }

    #[test]
    fn errors_name_the_reason() {
        use ParseDurationError::{MissingUnit, Negative, Syntax, TooLong, UnknownUnit};
        for (text, error) in [
            ("", Syntax),
            ("-", Syntax),
            ("s", Syntax),
            (".s", Syntax),
            ("1.2.3s", Syntax),
            ("5", MissingUnit),
            ("1s2", MissingUnit),
            ("5 s", UnknownUnit(" s".to_owned())),
            ("5y", UnknownUnit("y".to_owned())),
            ("-1s", Negative),
            ("9999999999h", TooLong),
            ("99999999999999999999999h", TooLong),
        ] {
            assert_eq!(parse_duration(text), Err(error), "{text:?}");
        }
    }
}

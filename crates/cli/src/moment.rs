//! Moments in history as people write and read them.

use std::time::SystemTime;

use jiff::civil::Time;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use stentor_client::Revision;
use stentor_client::history::Moment;

/// Explanation for the help of each command that takes a moment.
pub(crate) const HELP: &str = "\
A MOMENT is one of:
  10m, 1h30m, 2d          this long ago
  10:00, 10:00:30         today, in local time
  2026-12-24T10:00        in local time, unless it ends with Z or an offset such as +01:00
  1234                    a revision
  now";

/// Says why the revision of a time may be the wrong one.
pub(crate) const UNRELIABLE: &str = "the revision of that time is uncertain, because the servers' clocks have jumped or \
disagree, or because the store was restored since";

/// Returns whether an error says that a moment is older than the kept history.
pub(crate) fn is_before_history(error: &stentor_client::Error) -> bool {
    error
        .server_message()
        .is_some_and(|text| text.contains("history starts at"))
}

/// Parses the value of a flag; see [`HELP`].
pub(crate) fn parse(text: &str) -> Result<Moment, String> {
    parse_at(text, &ZonedDateTime::now())
}

fn parse_at(text: &str, now: &ZonedDateTime) -> Result<Moment, String> {
    if text == "now" {
        return Ok(Moment::Now);
    }
    if let Ok(number) = text.parse() {
        let revision = Revision::new(number).filter(|revision| *revision >= Revision::FIRST);
        return revision
            .map(Moment::Revision)
            .ok_or_else(|| "the first revision is 1".to_owned());
    }
    if let Ok(duration) = stentor_conventions::parse_duration(text) {
        return Ok(Moment::Ago(duration));
    }

    let time = if let Ok(pieces) = Pieces::parse(text) {
        with_date(&pieces, now.time_zone()).map_err(|error| error.to_string())?
    } else if let Some(time) = time_of_day(text) {
        earlier_today(time, now)?
    } else {
        return Err(
            "expected a duration (10m), a time (10:00 or 2026-12-24T10:00), a revision or \"now\""
                .to_owned(),
        );
    };
    SystemTime::try_from(time)
        .map(Moment::Time)
        .map_err(|error| error.to_string())
}

/// Returns today's instant with this time of day. Fails if that is in the future.
fn earlier_today(time: Time, now: &ZonedDateTime) -> Result<Timestamp, String> {
    let today = now
        .with()
        .time(time)
        .build()
        .map_err(|error| error.to_string())?;

    // A future time probably means yesterday, as with 23:50 shortly after midnight. The server would treat it as "now".
    if today > *now {
        return Err(format!(
            "it is only {} now; add the date for an earlier day",
            now.strftime("%H:%M:%S")
        ));
    }
    Ok(today.timestamp())
}

fn with_date(pieces: &Pieces<'_>, local: &TimeZone) -> Result<Timestamp, jiff::Error> {
    let zone = match pieces.to_numeric_offset() {
        Some(offset) => TimeZone::fixed(offset),
        None => pieces.to_time_zone()?.unwrap_or_else(|| local.clone()),
    };
    zone.to_timestamp(pieces.date().to_datetime(pieces.time().unwrap_or_default()))
}

fn time_of_day(text: &str) -> Option<Time> {
    ["%H:%M", "%H:%M:%S%.f"]
        .into_iter()
        .find_map(|format| Time::strptime(format, text).ok())
}

/// Formats a time in the local time zone, so that [`parse`] accepts it. Returns `None` if it is out of range.
pub(crate) fn local(time: SystemTime) -> Option<String> {
    let time = ZonedDateTime::try_from(time).ok()?;
    Some(time.strftime("%Y-%m-%dT%H:%M:%S%.3f").to_string())
}

/// Formats the day of a time in the local time zone. Returns an empty string if it is out of range.
pub(crate) fn date(time: SystemTime) -> String {
    ZonedDateTime::try_from(time)
        .map(|time| time.date().to_string())
        .unwrap_or_default()
}

/// Returns the milliseconds since 1970, or 0 for an earlier time.
pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Parses at noon in Central Europe, which is one hour ahead of UTC in winter and two in summer.
    fn read(text: &str) -> Result<Moment, String> {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        parse_at(
            text,
            &zone
                .to_zoned_datetime(jiff::civil::date(2026, 12, 24).at(12, 0, 0, 0))
                .unwrap(),
        )
    }

    #[test]
    fn numbers_are_revisions_and_durations_are_in_the_past() {
        assert_eq!(read("now"), Ok(Moment::Now));
        assert_eq!(
            read("20261224"),
            Ok(Moment::Revision(Revision::new(20_261_224).unwrap()))
        );
        assert_eq!(read("1h30m"), Ok(Moment::Ago(Duration::from_secs(5_400))));
        assert_eq!(read("1d1h"), Ok(Moment::Ago(Duration::from_secs(90_000))));
    }

    #[test]
    fn times_are_local_unless_they_have_an_offset() {
        for (text, utc) in [
            ("10:00", "2026-12-24T09:00:00Z"),
            ("9:05:30", "2026-12-24T08:05:30Z"),
            ("10:00:30.125", "2026-12-24T09:00:30.125Z"),
            ("2026-12-24T10:00", "2026-12-24T09:00:00Z"),
            ("2026-07-01 10:00", "2026-07-01T08:00:00Z"),
            ("2026-12-24", "2026-12-23T23:00:00Z"),
            ("2026-12-24T10:00Z", "2026-12-24T10:00:00Z"),
            ("2026-12-24T10:00-05:00", "2026-12-24T15:00:00Z"),
        ] {
            assert_eq!(
                read(text),
                Ok(Moment::Time(
                    utc.parse::<Timestamp>().unwrap().try_into().unwrap()
                )),
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_moments_are_explained() {
        for text in [
            "",
            "yesterday",
            "-10m",
            "2x",
            "25:00",
            "10:00+02:00",
            "2026-13-01",
        ] {
            assert!(
                read(text).unwrap_err().starts_with("expected a duration"),
                "{text}"
            );
        }
        assert_eq!(read("0").unwrap_err(), "the first revision is 1");
        assert_eq!(
            read("23:50").unwrap_err(),
            "it is only 12:00:00 now; add the date for an earlier day"
        );
    }

    #[test]
    fn printed_times_can_be_parsed() {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_798_106_400_120);
        assert_eq!(parse(&local(time).unwrap()), Ok(Moment::Time(time)));
    }
}

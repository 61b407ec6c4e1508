//! The option `--since` of `events`.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::coordination::parse_duration;

/// Parses an age or a time, and returns the milliseconds since the Unix epoch.
pub(super) fn parse(text: &str) -> Result<u64, &'static str> {
    let unix_ms = |time: Timestamp| u64::try_from(time.as_millisecond()).unwrap_or(0);
    if let Ok(age) = parse_duration(text) {
        return Ok(unix_ms(Timestamp::now()).saturating_sub(age.as_millis() as u64));
    }
    let in_utc = |_| TimeZone::UTC.to_timestamp(text.parse::<DateTime>()?);
    let time = text.parse().or_else(in_utc);
    time.map(unix_ms).map_err(|_| "give a duration such as 2h, or a time such as 2027-01-31T03:00")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_in_utc_unless_it_has_an_offset() {
        for text in ["1970-01-01T03:00", "1970-01-01T03:00:00.000Z", "1970-01-01T04:00+01:00"] {
            assert_eq!(parse(text), Ok(3 * 3_600_000));
        }
        assert!(parse("2h").unwrap() < parse("1h").unwrap());
        assert!(parse("yesterday").is_err());
    }
}

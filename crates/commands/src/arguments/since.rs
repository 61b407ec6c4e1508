//! The option `--since` of `events` and `log`. Times are in UTC, like those that they print.

use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use super::coordination::parse_duration;

const DAY: SignedDuration = SignedDuration::from_hours(24);

/// Parses an age or a time, and returns the milliseconds since the Unix epoch.
pub(super) fn parse(text: &str) -> Result<u64, &'static str> {
    let time = parse_at(text, Timestamp::now()).ok_or(
        "give an age such as 2h or 3d, or a time in UTC such as 03:12, yesterday or \
         2027-01-31T03:12",
    )?;
    Ok(u64::try_from(time.as_millisecond()).unwrap_or(0))
}

fn parse_at(text: &str, now: Timestamp) -> Option<Timestamp> {
    let text = text.trim().trim_end_matches(" UTC");
    if let Ok(age) = parse_duration(text.trim_end_matches(" ago")) {
        return Some(now.checked_sub(age).unwrap_or(Timestamp::MIN));
    }
    match text.split_once(' ').unwrap_or((text, "00:00")) {
        ("today", time) => on_day_of(now, time),
        ("yesterday", time) => on_day_of(now.checked_sub(DAY).ok()?, time),
        _ => with_date(text).or_else(|| {
            // A time without a date means its most recent occurrence: today if it has passed, and
            // otherwise yesterday.
            let time = on_day_of(now, text)?;
            if time > now { time.checked_sub(DAY).ok() } else { Some(time) }
        }),
    }
}

fn with_date(text: &str) -> Option<Timestamp> {
    text.parse().or_else(|_| TimeZone::UTC.to_timestamp(text.parse::<DateTime>()?)).ok()
}

/// Returns the moment with the clock time `time` on the day that contains `moment`. If `time` has
/// an offset, that also decides where the day begins.
fn on_day_of(moment: Timestamp, time: &str) -> Option<Timestamp> {
    let (hour, rest) = time.split_once(':')?;
    let on = |date: &str| format!("{date}T{hour:0>2}:{rest}");
    let offset = Pieces::parse(&on("2000-01-01")).ok()?.to_numeric_offset().unwrap_or(Offset::UTC);
    with_date(&on(&offset.to_datetime(moment).date().to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_in_utc_unless_it_has_an_offset_and_without_a_date_is_the_last_that_has_passed() {
        let now = "2027-01-31T04:00Z".parse().unwrap();
        for (text, expected) in [
            ("2027-01-02T03:00", "02T03:00"),
            ("2027-01-02 03:00 UTC", "02T03:00"),
            ("2027-01-02T03:00:00.000Z", "02T03:00"),
            ("2027-01-02T04:00+01:00", "02T03:00"),
            ("2027-01-02", "02T00:00"),
            ("03:12", "31T03:12"),
            ("3:12:30", "31T03:12:30"),
            ("03:12Z", "31T03:12"),
            ("23:50", "30T23:50"),
            ("04:30+01:00", "31T03:30"),
            ("19:00-08:00", "31T03:00"),
            ("today", "31T00:00"),
            ("yesterday 03:12", "30T03:12"),
            ("2h", "31T02:00"),
            ("90m ago", "31T02:30"),
            ("3d", "28T04:00"),
        ] {
            assert_eq!(parse_at(text, now), format!("2027-01-{expected}Z").parse().ok(), "{text}");
        }
        for text in ["", "soon", "25:00", "312"] {
            assert_eq!(parse_at(text, now), None, "{text}");
        }
    }
}

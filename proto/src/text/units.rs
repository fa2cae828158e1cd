//! Durations and sizes as people write them in flags, files and environment variables, and durations as numbers.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

const DURATION_MAX: Duration = Duration::from_secs(100 * 366 * 86_400);

/// Reads `30s`, `1.5h` or `6d 12h`. A unit is required: `--keep 30` must not mean 30 seconds, nor `--keep 6M` six minutes.
///
/// # Errors
/// What was expected instead.
pub fn duration(text: &str) -> Result<Duration, &'static str> {
    let text = text.trim();
    let parse = |text: &str| {
        let span = text.to_ascii_lowercase().parse::<Span>().ok().filter(|_| !text.ends_with('M'))?;
        Duration::try_from(span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?).ok()
    };
    // jiff takes fractions of hours, but not of days.
    let days = || {
        let number = text.strip_suffix('d').filter(|number| number.parse::<f64>().is_ok())?;
        parse(&format!("{number}h"))?.checked_mul(24)
    };
    let duration = parse(text).or_else(days);
    let duration = duration.filter(|duration| !duration.is_zero() && *duration <= DURATION_MAX);
    duration.ok_or(
        "expected a positive duration with a unit, such as 30s, 15m, 1.5h, 7d or 2w; \
         m means minutes, so write months and years in days, such as 180d or 365d",
    )
}

/// Reads `5000`, `10MB` or `1 GiB` as bytes.
///
/// # Errors
/// What was expected instead.
pub fn size(text: &str) -> Result<u64, &'static str> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let units =
        [("b", 1_u64), ("kb", 1000), ("mb", 1_000_000), ("gb", 1_000_000_000), ("tb", 1_000_000_000_000)];
    let binary = [("", 1), ("kib", 1 << 10), ("mib", 1 << 20), ("gib", 1 << 30), ("tib", 1 << 40)];
    let factor = units.into_iter().chain(binary).find(|(name, _)| name.eq_ignore_ascii_case(unit.trim()));
    let bytes =
        number.parse::<u64>().ok().zip(factor).and_then(|(number, (_, factor))| number.checked_mul(factor));
    bytes.ok_or("expected a whole size, such as 5000, 10MB or 1GiB")
}

/// Converts to whole milliseconds. This and the next two functions saturate.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub fn millis_u32(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

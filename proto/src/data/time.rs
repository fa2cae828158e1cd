//! The one parser of the times that documents hold.
//!
//! Apply uses it, so its results may change only with the data format (I5). That is why no library and no time zone
//! database decides what counts as a time.

use jiff::civil::{Date, date};

use crate::cluster::format::{self, Feature};

#[cfg(test)]
mod tests;

const SECOND: i64 = 1_000_000;
const HOUR: i64 = 3600 * SECOND;
const DAY: i64 = 24 * HOUR;
/// The end of the year 9999.
const END: i64 = 253_402_300_800 * SECOND;
/// That of JavaScript's last date. Its microseconds still fit an `i64`.
const YEAR_MAX: i64 = 275_760;
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
/// The zones that RFC 2822 names, with their offsets in hours. Other abbreviations have no standard meaning.
const MAIL_ZONES: [(&str, i64); 8] =
    [("edt", -4), ("est", -5), ("cdt", -5), ("cst", -6), ("mdt", -6), ("mst", -7), ("pdt", -7), ("pst", -8)];

/// An instant, to the microsecond.
#[derive(Debug, Clone, Copy)]
pub struct Time {
    micros: i64,
    /// The text had further digits.
    is_truncated: bool,
    has_offset: bool,
}

impl Time {
    /// Reads RFC 3339 and its common variants, such as `2031-03-01 09:00+01`, `2031-03-01`, `20310301T080000Z` and
    /// `Sat, 01 Mar 2031 08:00:00 GMT`. A time without an offset is UTC.
    pub fn parse(text: &str) -> Option<Self> {
        Self::parse_in_format(text, format::CURRENT)
    }

    pub fn parse_in_format(text: &str, format: u32) -> Option<Self> {
        let mut text = Cursor(text.trim_ascii().as_bytes(), format);
        let time = text.attempt(Cursor::date_and_time).or_else(|| text.year_last())?;
        // Go appends a reading of its monotonic clock.
        (text.0.is_empty() || text.skip(" m=")).then_some(time)
    }

    /// Also reads PostgreSQL's `infinity`, and Unix time to the millisecond. The size of a number tells its unit.
    /// Small ones are no times, because they are more likely durations.
    pub fn parse_or_unix(text: &str) -> Option<Self> {
        Self::parse_or_unix_in_format(text, format::CURRENT)
    }

    /// The same for a shard in this data format.
    pub fn parse_or_unix_in_format(text: &str, format: u32) -> Option<Self> {
        let millis = match text.trim_ascii().parse::<f64>() {
            Err(_) => return Self::parse_in_format(text, format),
            Ok(_) if text.eq_ignore_ascii_case("infinity") => (END / 1000 - 1) as f64,
            // The second range is the year 9999, which stands for "never". As milliseconds it would be a day in 1978.
            Ok(seconds @ (1e8..1e11 | 253_370_678_400.0..253_402_387_200.0)) => (seconds * 1e3).round(),
            Ok(millis @ (1e11..1e14 | 253_370_678_400e3..253_402_387_200e3)) => millis,
            Ok(micros @ 1e15..1e17) => (micros / 1e3).round(),
            Ok(nanos @ 1e18..1e20) => (nanos / 1e6).round(),
            Ok(_) => return None,
        };
        Some(Self { micros: millis as i64 * 1000, is_truncated: false, has_offset: true })
    }

    /// Negative before 1970.
    pub fn unix_micros(self) -> i64 {
        self.micros
    }

    /// Rounded down, and 0 before 1970.
    pub fn unix_ms(self) -> u64 {
        u64::try_from(self.micros).unwrap_or(0) / 1000
    }

    /// The same, rounded up.
    pub fn unix_ms_ceil(self) -> u64 {
        u64::try_from(self.micros + i64::from(self.is_truncated)).unwrap_or(0).div_ceil(1000)
    }

    /// Whether the text left no doubt about its time zone.
    pub fn has_offset(self) -> bool {
        self.has_offset
    }

    /// Whether 9999-12-31 has begun in some time zone. Databases write "never" as their last date.
    pub fn is_never(self) -> bool {
        self.micros >= END - DAY - 14 * HOUR
    }
}

/// The text that is left, and the data format. Dates, times and offsets are in microseconds.
#[derive(Clone, Copy)]
struct Cursor<'a>(&'a [u8], u32);

impl Cursor<'_> {
    /// Consumes nothing if `read` fails.
    fn attempt<T>(&mut self, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let mut copy = *self;
        let value = read(&mut copy)?;
        *self = copy;
        Some(value)
    }

    fn skip(&mut self, word: &str) -> bool {
        let found = self.0.split_at_checked(word.len());
        let found = found.filter(|(start, _)| start.eq_ignore_ascii_case(word.as_bytes()));
        self.0 = found.map_or(self.0, |(_, rest)| rest);
        found.is_some()
    }

    /// The index of the word that comes next.
    fn one_of(&mut self, words: &[&str]) -> Option<usize> {
        words.iter().position(|word| self.skip(word))
    }

    fn sign(&mut self) -> Option<i64> {
        self.one_of(&["+", "-"]).map(|index| if index == 0 { 1 } else { -1 })
    }

    fn number(&mut self, digits: usize, max: i64) -> Option<i64> {
        let (digits, rest) = self.0.split_at_checked(digits)?;
        let push =
            |number: i64, digit: &u8| digit.is_ascii_digit().then(|| number * 10 + i64::from(digit - b'0'));
        let number = digits.iter().try_fold(0, push).filter(|&number| number <= max)?;
        self.0 = rest;
        Some(number)
    }

    /// A number whose leading zero may be missing.
    fn short_number(&mut self, max: i64) -> Option<i64> {
        self.number(2, max).or_else(|| self.number(1, 9))
    }

    /// The index of the name that comes next, in full or as its first three letters.
    fn name(&mut self, names: &[&str]) -> Option<i64> {
        let mut skip = |name: &str| self.skip(name) || name.get(..3).is_some_and(|short| self.skip(short));
        (0..).zip(names).find(|(_, name)| skip(name)).map(|(index, _)| index)
    }

    /// A date, and then its time if it has one.
    fn date_and_time(&mut self) -> Option<Time> {
        let day = self.attempt(Self::numeric_date).or_else(|| self.named_date())?;
        if self.0.is_empty() {
            return Some(Time { micros: day, is_truncated: false, has_offset: false });
        }
        self.one_of(&["t", ", ", " "])?;
        self.time_of_day().map(|time| Time { micros: day + time.micros, ..time })
    }

    /// `Sat Mar  1 08:00:00 UTC 2031`, as Java and `date` print it.
    fn year_last(&mut self) -> Option<Time> {
        let (month, day) = self.month_and_day()?;
        self.one_of(&[" "])?;
        let time = self.time_of_day()?;
        self.one_of(&[" "])?;
        Some(Time { micros: midnight(self.number(4, 9999)?, month, day)? + time.micros, ..time })
    }

    /// `08:00:00Z` or `9:00 AM +0100`, counted from midnight in UTC.
    fn time_of_day(&mut self) -> Option<Time> {
        let (mut clock, is_truncated) = self.clock(23)?;
        if let Some(half) = self.one_of(&[" am", " pm"]) {
            if !(HOUR..13 * HOUR).contains(&clock) {
                return None;
            }
            clock = clock % (12 * HOUR) + if half == 0 { 0 } else { 12 * HOUR };
        }
        let offset = self.attempt(Self::offset).or_else(|| self.attempt(Self::mail_zone));
        Some(Time { micros: clock - offset.unwrap_or(0), is_truncated, has_offset: offset.is_some() })
    }

    /// `2031-03-01`, `2031/3/1` or `+002031-03-01`; also `20310301`, unless it stands alone and so is a number.
    fn numeric_date(&mut self) -> Option<i64> {
        let year = match self.sign() {
            Some(sign) => sign * self.number(6, YEAR_MAX)?,
            None => self.number(4, 9999)?,
        };
        let separator = ["-", "/"].into_iter().find(|word| self.skip(word)).unwrap_or_default();
        let part = |text: &mut Self, max| {
            if separator.is_empty() { text.number(2, max) } else { text.short_number(max) }
        };
        let month = part(self, 12)?;
        self.one_of(&[separator])?;
        let day = part(self, 31)?;
        midnight(year, month, day).filter(|_| !separator.is_empty() || !self.0.is_empty())
    }

    /// `Sat, 01 Mar 2031` as in mail and HTTP, JavaScript's `Sat Mar 01 2031`, or `March 1, 2031`.
    fn named_date(&mut self) -> Option<i64> {
        let (month, day) = self.month_and_day()?;
        self.one_of(&[", ", " "])?;
        midnight(self.number(4, 9999)?, month, day)
    }

    /// In either order, after an optional weekday.
    fn month_and_day(&mut self) -> Option<(i64, i64)> {
        if self.name(&WEEKDAYS).is_some() {
            self.one_of(&[", ", " "])?;
        }
        let leading_month = self.name(&MONTHS);
        while self.skip(" ") {}
        let day = self.short_number(31)?;
        let month = leading_month.or_else(|| self.one_of(&[" "]).and_then(|_| self.name(&MONTHS)))?;
        Some((month + 1, day))
    }

    /// `09`, `09:00`, `09:00:00` or `09:00:00.5`, with or without the colons, and whether it had digits to spare.
    fn clock(&mut self, hours_max: i64) -> Option<(i64, bool)> {
        let digits = if self.0.get(1) == Some(&b':') { 1 } else { 2 };
        let mut micros = self.number(digits, hours_max)? * HOUR;
        let separator = if self.0.starts_with(b":") { ":" } else { "" };
        // 60 is a leap second.
        for (max, unit) in [(59, 60 * SECOND), (60, SECOND)] {
            match self.attempt(|text| text.one_of(&[separator]).and_then(|_| text.number(2, max))) {
                Some(number) => micros += number * unit,
                None => return Some((micros, false)),
            }
        }
        let mut is_truncated = false;
        if self.one_of(&[".", ","]).is_some() {
            let mut unit = SECOND / 10;
            micros += self.number(1, 9)? * unit;
            while let Some(digit) = self.number(1, 9) {
                unit /= 10;
                micros += digit * unit;
                is_truncated |= unit == 0 && digit > 0;
            }
        }
        Some((micros, is_truncated))
    }

    /// `Z`, ` UTC`, `+01`, ` +0100` or ` GMT+01:00`. The zone's name may follow, and adds nothing.
    fn offset(&mut self) -> Option<i64> {
        self.skip(" ");
        let is_utc = self.one_of(&["z", "utc", "gmt"]).is_some();
        let offset = match self.sign() {
            Some(sign) => sign * self.clock(25)?.0,
            None => is_utc.then_some(0)?,
        };
        if Feature::NumericZones.is_in(self.1) && self.attempt(|text| text.go_zone(offset)).is_some() {
            return Some(offset);
        }
        self.0 = match self.0 {
            [b'[', .., b']'] | [b' ', b'(', .., b')'] => &[],
            [b' ', rest @ ..] => match rest.iter().take_while(|letter| letter.is_ascii_uppercase()).count() {
                // Not AM, PM or BC.
                letters @ 3..=5 => rest.get(letters..)?,
                _ => self.0,
            },
            _ => self.0,
        };
        Some(offset)
    }

    /// The names in Go's spelling that are not in capitals: Guam's, and the offset again for a zone without a name.
    fn go_zone(&mut self, offset: i64) -> Option<()> {
        self.one_of(&[" "])?;
        if let Some(rest) = self.0.strip_prefix(b"ChST") {
            self.0 = rest;
            return Some(());
        }
        (self.sign()? * self.clock(25)?.0 == offset).then_some(())
    }

    fn mail_zone(&mut self) -> Option<i64> {
        self.one_of(&[" "])?;
        MAIL_ZONES.into_iter().find(|(name, _)| self.skip(name)).map(|(_, hours)| hours * HOUR)
    }
}

fn midnight(year: i64, month: i64, day: i64) -> Option<i64> {
    /// The calendar repeats every 400 years.
    const CYCLE_DAYS: i64 = 146_097;
    let (cycles, year) = (year.div_euclid(400), year.rem_euclid(400));
    let day = Date::new(year.try_into().ok()?, month.try_into().ok()?, day.try_into().ok()?).ok()?;
    Some((day.duration_since(date(1970, 1, 1)).as_secs() / 86_400 + cycles * CYCLE_DAYS) * DAY)
}

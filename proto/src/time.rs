//! The one parser of the times that documents hold.
//!
//! Apply uses it, so its results may change only with the data format (I5). That is why no library and no time zone
//! database decides what counts as a time.

use jiff::civil::{Date, date};

#[cfg(test)]
mod tests;

const SECOND: i64 = 1_000_000;
const HOUR: i64 = 3600 * SECOND;
const DAY: i64 = 24 * HOUR;
/// The end of the year 9999.
const END: i64 = 253_402_300_800 * SECOND;
/// That of JavaScript's last date. Its microseconds still fit an `i64`.
const YEAR_MAX: i64 = 275_760;
const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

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
        let mut text = Cursor(text.trim_ascii().as_bytes());
        let day = text.attempt(Cursor::numeric_date).or_else(|| text.named_date())?;
        if text.0.is_empty() {
            return Some(Self { micros: day, is_truncated: false, has_offset: false });
        }
        text.one_of(&["t", " "])?;
        let (clock, is_truncated) = text.clock(23)?;
        let offset = text.attempt(Cursor::offset);
        let micros = day + clock - offset.unwrap_or(0);
        text.0.is_empty().then_some(Self { micros, is_truncated, has_offset: offset.is_some() })
    }

    /// Also reads PostgreSQL's `infinity`, and Unix time to the millisecond. The size of a number tells its unit.
    /// Small ones are no times, because they are more likely durations.
    pub fn parse_or_unix(text: &str) -> Option<Self> {
        let millis = match text.trim_ascii().parse::<f64>() {
            Err(_) => return Self::parse(text),
            Ok(_) if text == "infinity" => (END / 1000 - 1) as f64,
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

/// The text that is left. Dates, times and offsets are in microseconds.
#[derive(Clone, Copy)]
struct Cursor<'a>(&'a [u8]);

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

    /// `2031-03-01`, `2031/03/01` or `+002031-03-01`; also `20310301`, unless it stands alone and so is a number.
    fn numeric_date(&mut self) -> Option<i64> {
        let year = match self.sign() {
            Some(sign) => sign * self.number(6, YEAR_MAX)?,
            None => self.number(4, 9999)?,
        };
        let separator = ["-", "/"].into_iter().find(|word| self.skip(word)).unwrap_or_default();
        let month = self.number(2, 12)?;
        self.one_of(&[separator])?;
        let day = self.number(2, 31)?;
        midnight(year, month, day).filter(|_| !separator.is_empty() || !self.0.is_empty())
    }

    /// `Sat, 01 Mar 2031` as in mail and HTTP, or JavaScript's `Sat Mar 01 2031`.
    fn named_date(&mut self) -> Option<i64> {
        if self.one_of(&WEEKDAYS).is_some() {
            self.one_of(&[", ", " "])?;
        }
        let month = |text: &mut Self| (1..).zip(MONTHS).find(|(_, name)| text.skip(name)).map(|(n, _)| n);
        let leading_month = month(self);
        self.skip(" ");
        let day = self.number(2, 31).or_else(|| self.number(1, 9))?;
        self.skip(" ");
        let month = leading_month.or_else(|| month(self))?;
        self.skip(" ");
        midnight(self.number(4, 9999)?, month, day)
    }

    /// `09`, `09:00`, `09:00:00` or `09:00:00.5`, with or without the colons, and whether it had digits to spare.
    fn clock(&mut self, hours_max: i64) -> Option<(i64, bool)> {
        let mut micros = self.number(2, hours_max)? * HOUR;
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
        let is_name = match self.0 {
            [b'[', .., b']'] | [b' ', b'(', .., b')'] => true,
            // Not AM, PM or BC.
            [b' ', name @ ..] => (3..=5).contains(&name.len()) && name.iter().all(u8::is_ascii_uppercase),
            _ => false,
        };
        if is_name {
            self.0 = &[];
        }
        Some(offset)
    }
}

fn midnight(year: i64, month: i64, day: i64) -> Option<i64> {
    /// The calendar repeats every 400 years.
    const CYCLE_DAYS: i64 = 146_097;
    let (cycles, year) = (year.div_euclid(400), year.rem_euclid(400));
    let day = Date::new(year.try_into().ok()?, month.try_into().ok()?, day.try_into().ok()?).ok()?;
    Some((day.duration_since(date(1970, 1, 1)).as_secs() / 86_400 + cycles * CYCLE_DAYS) * DAY)
}

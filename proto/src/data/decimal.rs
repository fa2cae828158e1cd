//! Exact decimal numbers for indexes and counters. Floats would confuse integers above 2^53.
//!
//! Replicas must compute the same bytes in every release (I5), so this does not depend on a library's choices.

use std::cmp::Ordering;
use std::fmt;

use smallvec::SmallVec;

use crate::limits::NUMBER_DIGITS_MAX;

/// A scan parses numbers in every row, so the usual ones need no allocation.
type Digits = SmallVec<u8, 20>;

/// The value is `0.DIGITS × 10^exponent`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decimal {
    negative: bool,
    /// Without leading and trailing zeros; empty for zero.
    digits: Digits,
    exponent: i16,
}

impl Decimal {
    /// Parses a JSON number. `None` for other text, too many significant digits or an exponent beyond 16 bits.
    pub fn parse(text: &str) -> Option<Self> {
        Self::parse_long(text).filter(|number| number.digits.len() <= NUMBER_DIGITS_MAX)
    }

    /// Like [`Self::parse`], with any number of digits.
    pub fn parse_long(text: &str) -> Option<Self> {
        let (negative, digits, point, exponent) = split(text)?;
        Self::normalized(negative, digits, exponent.parse::<i64>().ok()?.checked_add(point)?)
    }

    /// Any JSON number, only for comparing it with results of [`Self::parse`].
    pub fn parse_to_compare(text: &str) -> Option<Self> {
        Self::parse_long(text).or_else(|| {
            let (negative, digits, point, exponent) = split(text)?;
            let exponent = exponent.parse::<f64>().ok()?;
            let Some(first) = digits.iter().position(|&digit| digit != 0) else {
                return Some(Self::default());
            };
            // The exponent does not fit. No other number starts with the digit 0 or 10, so these lie beyond them all.
            let is_tiny = exponent + point as f64 - (first as f64) < 0.0;
            let (digit, exponent) = if is_tiny { (0, i16::MIN) } else { (10, i16::MAX) };
            Some(Self { negative, digits: [digit].into(), exponent })
        })
    }

    fn normalized(negative: bool, mut digits: Digits, exponent: i64) -> Option<Self> {
        let Some(first) = digits.iter().position(|&digit| digit != 0) else { return Some(Self::default()) };
        if first > 0 {
            digits.drain(..first);
        }
        while digits.last() == Some(&0) {
            digits.pop();
        }
        let exponent = i16::try_from(exponent.checked_sub(i64::try_from(first).ok()?)?).ok()?;
        Some(Self { negative, digits, exponent })
    }

    /// The powers of ten that the number spans when it is written without an exponent.
    fn places(&self) -> std::ops::Range<i32> {
        let top = i32::from(self.exponent);
        (top - i32::try_from(self.digits.len()).unwrap_or(0)).min(0)..top.max(0)
    }

    fn digit(&self, place: i32) -> u8 {
        let position = usize::try_from(i32::from(self.exponent) - 1 - place).ok();
        position.and_then(|position| self.digits.get(position)).copied().unwrap_or(0)
    }

    /// Whether it stays within the digit limit when written without an exponent, as counters are.
    pub fn fits_counter(&self) -> bool {
        self.places().len() <= NUMBER_DIGITS_MAX
    }

    /// The exact sum, if it and both terms [fit a counter](Self::fits_counter).
    pub fn checked_add(&self, other: &Self) -> Option<Self> {
        if !self.fits_counter() || !other.fits_counter() {
            return None;
        }
        let (large, small) = if self.magnitude() < other.magnitude() { (other, self) } else { (self, other) };
        let sign = if large.negative == small.negative { 1 } else { -1 };
        let top = large.places().end + 1;
        let (mut digits, mut carry) = (Digits::new(), 0_i8);
        for place in large.places().start.min(small.places().start)..top {
            let sum = large.digit(place).cast_signed() + sign * small.digit(place).cast_signed() + carry;
            digits.push(sum.rem_euclid(10).cast_unsigned());
            carry = sum.div_euclid(10);
        }
        digits.reverse();
        Self::normalized(large.negative, digits, top.into()).filter(Self::fits_counter)
    }

    fn magnitude(&self) -> (bool, i16, &[u8]) {
        (!self.digits.is_empty(), self.exponent, self.digits.as_slice())
    }

    /// Appends bytes that sort like the numbers. No encoding is a prefix of another.
    pub fn encode(&self, out: &mut Vec<u8>) {
        if self.digits.is_empty() {
            return out.push(1);
        }
        let (sign, mask) = if self.negative { (0, 0xff) } else { (2, 0) };
        let exponent = (self.exponent.cast_unsigned() ^ 0x8000).to_be_bytes();
        let digits = self.digits.iter().map(|digit| digit + b'0');
        out.push(sign);
        out.extend(exponent.into_iter().chain(digits).chain([0]).map(|byte| byte ^ mask));
    }
}

/// A JSON number's sign, its digits, how many of them precede the point, and the text of its exponent.
fn split(text: &str) -> Option<(bool, Digits, i64, &str)> {
    let (negative, text) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
    let mut digits = Digits::new();
    let mut rest = take_digits(text, &mut digits)?;
    let point = i64::try_from(digits.len()).ok()?;
    if let Some(fraction) = rest.strip_prefix('.') {
        rest = take_digits(fraction, &mut digits)?;
    }
    let exponent = if rest.is_empty() { "0" } else { rest.strip_prefix(['e', 'E'])? };
    Some((negative, digits, point, exponent))
}

/// Appends the digits that `text` starts with, and returns what follows them. `None` if there are none.
fn take_digits<'a>(text: &'a str, digits: &mut Digits) -> Option<&'a str> {
    let before = digits.len();
    text.bytes().take_while(u8::is_ascii_digit).for_each(|byte| digits.push(byte - b'0'));
    text.get(digits.len() - before..).filter(|_| digits.len() > before)
}

impl Ord for Decimal {
    fn cmp(&self, other: &Self) -> Ordering {
        let magnitude = self.magnitude().cmp(&other.magnitude());
        other.negative.cmp(&self.negative).then(if self.negative { magnitude.reverse() } else { magnitude })
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// JSON without an exponent.
impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.negative { "-" } else { "" })?;
        let places = self.places();
        (places.start..places.end.max(1))
            .rev()
            .try_for_each(|place| write!(f, "{}{}", if place == -1 { "." } else { "" }, self.digit(place)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sum(a: &str, b: &str) -> Option<String> {
        Some(Decimal::parse(a)?.checked_add(&Decimal::parse(b)?)?.to_string())
    }

    #[test]
    fn sums_are_exact_up_to_the_digit_limit() {
        assert_eq!(sum("0.1", "0.2").unwrap(), "0.3");
        assert_eq!(sum("9007199254740992", "1").unwrap(), "9007199254740993");
        assert_eq!(sum("-1.50", "15E-1").unwrap(), "0");
        assert_eq!(sum("1e+3", "-1000.001").unwrap(), "-0.001");
        assert_eq!(sum(&"9".repeat(40), "0").unwrap(), "9".repeat(40));
        assert_eq!(sum(&"9".repeat(40), "1"), None);
        assert_eq!(sum("1e30000", "1"), None);
        for text in ["", "-", "1.", ".5", "+1", "1e", "0x1", "1,5", "NaN", "1e99999"] {
            assert_eq!(Decimal::parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn sums_and_order_match_scaled_integers(a: i64, b: i64, shift in 0..64_u32, up in 0..15_u32, scale in 0..20) {
            let (a, b) = (i128::from(a >> shift) * 10_i128.pow(up), i128::from(b >> shift));
            let decimal = |n: i128| Decimal::parse(&format!("{n}e-{scale}")).unwrap();
            let encoded = |n| {
                let mut out = Vec::new();
                decimal(n).encode(&mut out);
                out
            };
            prop_assert_eq!(decimal(a).checked_add(&decimal(b)), Some(decimal(a + b)));
            prop_assert_eq!(decimal(a).cmp(&decimal(b)), a.cmp(&b));
            prop_assert_eq!(encoded(a).cmp(&encoded(b)), a.cmp(&b));
            prop_assert_eq!(Decimal::parse(&decimal(a).to_string()), Some(decimal(a)));
        }
    }
}

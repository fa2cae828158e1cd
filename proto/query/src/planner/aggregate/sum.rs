//! Exact sums of JSON numbers.
//!
//! A sum is kept in **limbs** of nine decimal places, without carries. So adding is cheap, partial sums merge limb by limb,
//! and the result does not depend on the order of the terms.

use borough_proto::data::decimal::Decimal;
use borough_proto::limits::{NUMBER_DIGITS_MAX, SUM_PLACES_MAX};
use borough_proto::wire::PartialValue;

use crate::index::value::Value;

const LIMB_DIGITS: i32 = 9;
const LIMB: i128 = 1_000_000_000;
/// What people write between and around the digits of an amount.
const DECORATIONS: &str = ".,_'$€£¥%";
/// So many other characters decide whether a string is a number.
const EXAMINED_CHARACTERS: usize = 64;

/// Whether `json` is a string such as `"12.5"`, `"1e3"` or `"$1,250.50"`, which a sum must not silently leave out.
pub(super) fn is_number_as_text(json: &str) -> bool {
    let Some(Value::Text(text)) = json.starts_with('"').then(|| Value::from_json(json)).flatten() else {
        return false;
    };
    let bare = text.chars().filter(|&letter| !letter.is_whitespace() && !DECORATIONS.contains(letter));
    let bare: String = bare.take(EXAMINED_CHARACTERS).collect();
    // Without a digit, it would be `inf` or `nan`.
    bare.contains(|letter: char| letter.is_ascii_digit()) && bare.parse::<f64>().is_ok()
}

/// Adds a JSON number. `None` if it has a digit beyond [`SUM_PLACES_MAX`].
pub(super) fn add(sum: &mut PartialValue, number: &str) -> Option<()> {
    let (sign, text) = number.strip_prefix('-').map_or((1, number), |rest| (-1, rest));
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let whole = i64::try_from(mantissa.find('.').unwrap_or(mantissa.len())).ok()?;
    let exponent = exponent.parse::<i32>().ok();
    let digits = (1_i64..).zip(mantissa.bytes().filter(u8::is_ascii_digit));
    for (position, digit) in digits.filter(|&(_, digit)| digit != b'0') {
        let place = i32::try_from(i64::from(exponent?) + whole - position).ok();
        let place = place.filter(|place| (-SUM_PLACES_MAX..SUM_PLACES_MAX).contains(place))?;
        let scale = 10_i64.pow(place.rem_euclid(LIMB_DIGITS).unsigned_abs());
        add_limb(sum, place.div_euclid(LIMB_DIGITS), sign * i64::from(digit - b'0') * scale);
    }
    sum.terms += 1;
    Some(())
}

pub(super) fn merge(sum: &mut PartialValue, other: &PartialValue) {
    sum.terms = sum.terms.saturating_add(other.terms);
    sum.skipped = sum.skipped.zip(other.skipped).map(|(ours, theirs)| ours.saturating_add(theirs));
    other.limbs.iter().for_each(|(&at, &value)| add_limb(sum, at, value));
}

/// A limb has room for nine billion terms, far more than a request can read before its deadline.
fn add_limb(sum: &mut PartialValue, at: i32, value: i64) {
    let limb = sum.limbs.entry(at).or_default();
    *limb = limb.saturating_add(value);
}

/// The sum as JSON. `None` without terms.
pub(super) fn total(sum: &PartialValue) -> Option<String> {
    Digits::of(sum)?.json()
}

/// The mean as JSON, rounded half away from zero to as many digits as an index holds. `None` without terms.
pub(super) fn mean(sum: &PartialValue) -> Option<String> {
    let mut total = Digits::of(sum)?;
    if total.digits.iter().all(|&digit| digit == 0) {
        return total.json();
    }
    // The leading zero takes the carry of the rounding.
    let (mut quotient, mut rest, mut significant) = (vec![0_u8], 0_u128, 0);
    let mut dividend = total.digits.iter().copied();
    while significant <= NUMBER_DIGITS_MAX {
        rest = rest * 10 + u128::from(dividend.next().unwrap_or(0));
        let digit = u8::try_from(rest / u128::from(sum.terms)).ok()?;
        rest %= u128::from(sum.terms);
        significant += usize::from(significant > 0 || digit > 0);
        quotient.push(digit);
    }
    if quotient.pop() >= Some(5) {
        for digit in quotient.iter_mut().rev() {
            *digit = (*digit + 1) % 10;
            if *digit != 0 {
                break;
            }
        }
    }
    (total.digits, total.point) = (quotient, total.point + 1);
    total.json()
}

/// The number `0.DIGITS × 10^point`.
struct Digits {
    negative: bool,
    digits: Vec<u8>,
    point: i32,
}

impl Digits {
    fn of(sum: &PartialValue) -> Option<Self> {
        if sum.terms == 0 {
            return None;
        }
        let bounded = |at: Option<&i32>| at.map_or(0, |&at| at.clamp(-SUM_PLACES_MAX, SUM_PLACES_MAX));
        // Two more limbs take all carries, so that only a negative number leaves one.
        let (first, last) = (bounded(sum.limbs.keys().next()), bounded(sum.limbs.keys().next_back()) + 2);
        [false, true].into_iter().find_map(|negative| {
            let (mut digits, mut carry) = (Vec::new(), 0_i128);
            for at in first..=last {
                let limb = i128::from(sum.limbs.get(&at).copied().unwrap_or(0));
                carry += if negative { -limb } else { limb };
                let mut rest = u32::try_from(carry.rem_euclid(LIMB)).ok()?;
                carry = carry.div_euclid(LIMB);
                for _ in 0..LIMB_DIGITS {
                    digits.push((rest % 10) as u8);
                    rest /= 10;
                }
            }
            digits.reverse();
            (carry == 0).then_some(Self { negative, digits, point: (last + 1) * LIMB_DIGITS })
        })
    }

    fn json(&self) -> Option<String> {
        let digits: String = self.digits.iter().map(|digit| char::from(b'0' + digit)).collect();
        let sign = if self.negative { "-" } else { "" };
        Some(Decimal::parse_long(&format!("{sign}0.{digits}e{}", self.point))?.to_string())
    }
}

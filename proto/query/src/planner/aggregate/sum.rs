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
const FIRST_NEAR_LIMB: i32 = -2;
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

/// Some numbers, added up.
#[derive(Debug, Clone, Default)]
pub(super) struct Sum {
    terms: u64,
    /// The values that were neither numbers nor null.
    pub skipped: u64,
    /// The limbs from [`FIRST_NEAR_LIMB`] on, which are all that most sums have.
    near: [i64; 4],
    /// The others, each after its place.
    far: Box<[(i32, i64)]>,
}

impl Sum {
    /// Adds a JSON number. `None` if it has a digit beyond [`SUM_PLACES_MAX`].
    pub fn add(&mut self, number: &str) -> Option<()> {
        self.terms += 1;
        if let Ok(small) = number.parse::<i32>()
            && i128::from(small).abs() < LIMB
        {
            self.add_limb(0, small.into());
            return Some(());
        }
        let (sign, text) = number.strip_prefix('-').map_or((1, number), |rest| (-1, rest));
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let whole = i64::try_from(mantissa.find('.').unwrap_or(mantissa.len())).ok()?;
        let exponent = exponent.parse::<i32>().ok();
        let digits = (1_i64..).zip(mantissa.bytes().filter(u8::is_ascii_digit));
        for (position, digit) in digits.filter(|&(_, digit)| digit != b'0') {
            let place = i32::try_from(i64::from(exponent?) + whole - position).ok();
            let place = place.filter(|place| (-SUM_PLACES_MAX..SUM_PLACES_MAX).contains(place))?;
            let scale = 10_i64.pow(place.rem_euclid(LIMB_DIGITS).unsigned_abs());
            self.add_limb(place.div_euclid(LIMB_DIGITS), sign * i64::from(digit - b'0') * scale);
        }
        Some(())
    }

    pub fn merge(&mut self, other: &Self) {
        self.terms = self.terms.saturating_add(other.terms);
        self.skipped = self.skipped.saturating_add(other.skipped);
        other.limbs().for_each(|(at, value)| self.add_limb(at, value));
    }

    /// A limb has room for nine billion terms, far more than a request can read before its deadline.
    fn add_limb(&mut self, at: i32, value: i64) {
        let near =
            usize::try_from(at.saturating_sub(FIRST_NEAR_LIMB)).ok().and_then(|at| self.near.get_mut(at));
        match near.or_else(|| self.far.iter_mut().find(|(own, _)| *own == at).map(|(_, limb)| limb)) {
            Some(limb) => *limb = limb.saturating_add(value),
            None => self.far = self.far.iter().copied().chain([(at, value)]).collect(),
        }
    }

    /// Those that are not 0, each after its place.
    fn limbs(&self) -> impl Iterator<Item = (i32, i64)> {
        (FIRST_NEAR_LIMB..).zip(self.near).chain(self.far.iter().copied()).filter(|&(_, limb)| limb != 0)
    }

    pub fn allocated_bytes(&self) -> usize {
        size_of_val(&*self.far)
    }

    /// `None` without terms.
    pub fn total(&self) -> Option<Decimal> {
        Digits::of(self)?.decimal()
    }

    /// Rounded half away from zero to as many digits as an index holds. `None` without terms.
    pub fn mean(&self) -> Option<Decimal> {
        let mut total = Digits::of(self)?;
        if total.digits.iter().all(|&digit| digit == 0) {
            return total.decimal();
        }
        // The leading zero takes the carry of the rounding.
        let (mut quotient, mut rest, mut significant) = (vec![0_u8], 0_u128, 0);
        let mut dividend = total.digits.iter().copied();
        while significant <= NUMBER_DIGITS_MAX {
            rest = rest * 10 + u128::from(dividend.next().unwrap_or(0));
            let digit = u8::try_from(rest / u128::from(self.terms)).ok()?;
            rest %= u128::from(self.terms);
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
        total.decimal()
    }
}

impl From<&PartialValue> for Sum {
    fn from(value: &PartialValue) -> Self {
        let mut sum = Self { terms: value.terms, skipped: value.skipped.unwrap_or(0), ..Self::default() };
        let limbs = value.limbs.range(-SUM_PLACES_MAX..=SUM_PLACES_MAX);
        limbs.for_each(|(&at, &limb)| sum.add_limb(at, limb));
        sum
    }
}

impl From<&Sum> for PartialValue {
    fn from(sum: &Sum) -> Self {
        let mut value = Self { terms: sum.terms, skipped: Some(sum.skipped), ..Self::default() };
        value.limbs.extend(sum.limbs());
        value
    }
}

/// The number `0.DIGITS × 10^point`.
struct Digits {
    negative: bool,
    digits: Vec<u8>,
    point: i32,
}

impl Digits {
    fn of(sum: &Sum) -> Option<Self> {
        if sum.terms == 0 {
            return None;
        }
        let places = || sum.limbs().map(|(at, _)| at);
        // Two more limbs take all carries, so that only a negative number leaves one.
        let (first, last) = (places().min().unwrap_or(0), places().max().unwrap_or(0) + 2);
        [false, true].into_iter().find_map(|negative| {
            let (mut digits, mut carry) = (Vec::with_capacity(4 * LIMB_DIGITS as usize), 0_i128);
            for at in first..=last {
                let limb = i128::from(sum.limbs().find(|&(own, _)| own == at).map_or(0, |(_, limb)| limb));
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

    fn decimal(&self) -> Option<Decimal> {
        let digits: String = self.digits.iter().map(|digit| char::from(b'0' + digit)).collect();
        let sign = if self.negative { "-" } else { "" };
        Decimal::parse_long(&format!("{sign}0.{digits}e{}", self.point))
    }
}

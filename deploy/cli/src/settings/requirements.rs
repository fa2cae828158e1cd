//! Words garde's messages as requirements: "must be at least 8" instead of "lower than 8".

use std::borrow::Cow;
use std::fmt::Display;

use garde::i18n::{
    DefaultI18n, I18n, InvalidCreditCard, InvalidEmail, InvalidPhoneNumber, InvalidUrl, IpKind,
};

pub(super) struct Requirements;

/// Keeps garde's message for rules that no setting uses. The trait has no defaults.
macro_rules! unchanged {
    ($($rule:ident($($argument:ident: $kind:ty)?);)*) => {$(
        fn $rule(&self $(, $argument: $kind)?) -> Cow<'static, str> {
            DefaultI18n.$rule($($argument)?)
        }
    )*};
}

impl I18n for Requirements {
    fn length_lower_than(&self, min: usize) -> Cow<'static, str> {
        if min == 1 { "must be set".into() } else { format!("length must be at least {min}").into() }
    }

    fn length_greater_than(&self, max: usize) -> Cow<'static, str> {
        format!("length must be at most {max}").into()
    }

    fn range_lower_than(&self, min: &dyn Display) -> Cow<'static, str> {
        format!("must be at least {min}").into()
    }

    fn range_greater_than(&self, max: &dyn Display) -> Cow<'static, str> {
        format!("must be at most {max}").into()
    }

    unchanged! {
        alphanumeric_invalid();
        ascii_invalid();
        contains_missing(pattern: &dyn Display);
        credit_card_invalid(reason: InvalidCreditCard);
        email_invalid(reason: InvalidEmail);
        ip_invalid(kind: IpKind);
        matches_field_mismatch(field: &dyn Display);
        pattern_no_match(pattern: &dyn Display);
        phone_number_invalid(reason: InvalidPhoneNumber);
        prefix_missing(pattern: &dyn Display);
        required_not_set();
        suffix_missing(pattern: &dyn Display);
        url_invalid(reason: InvalidUrl);
    }
}

//! Validation of `add` operations, shared by routers, direct clients and nodes.

use borough_proto::data::decimal::Decimal;
use borough_proto::limits::{ADD_FIELDS_MAX, NUMBER_DIGITS_MAX};
use borough_proto::rest::http_api::{AddRequest, Numbers};
use borough_proto::wire;

use crate::Invalid;
use crate::language::path;

/// The validated operation that a request describes.
///
/// # Errors
/// The first member of the request that is wrong.
pub fn from_request(request: &AddRequest) -> Result<wire::Add, Invalid> {
    let add = wire::Add { fields: with_bounds(request)? };
    validate(&add).map(|()| add)
}

/// Each amount with its bounds. Their text is not checked yet.
pub(crate) fn with_bounds(request: &AddRequest) -> Result<Vec<wire::AddField>, Invalid> {
    // A router stops reading `add` beyond its limit, so the field of a bound may be among the unread ones.
    if request.add.len() > ADD_FIELDS_MAX {
        return Err(wrong_count());
    }
    for (member, bounds) in [("atLeast", &request.at_least), ("atMost", &request.at_most)] {
        if let Some(field) = bounds.keys().find(|&field| !request.add.contains_key(field)) {
            path::validate(field, member)?;
            return Err(Invalid::new(format!("{member}.{field}"), "is not a field of \"add\""));
        }
    }
    let fields = request.add.iter().map(|(path, amount)| {
        let bound = |bounds: &Numbers| bounds.get(path).map(ToString::to_string);
        let (at_least, at_most) = (bound(&request.at_least), bound(&request.at_most));
        wire::AddField { path: path.clone(), amount: amount.to_string(), at_least, at_most }
    });
    Ok(fields.collect())
}

/// The fields that `op` adds to, then the arrays that it changes, then the fields that it sets. Its sender keeps them to
/// explain a refusal.
pub fn fields(op: &wire::Op) -> Vec<wire::AddField> {
    match &op.action {
        Some(wire::op::Action::Add(add)) => add.fields.clone(),
        Some(wire::op::Action::Update(update)) => {
            let arrays = update.arrays.iter().map(|array| &array.path);
            let others = arrays.chain(update.set.iter().map(|field| &field.path));
            let named = |path: &String| wire::AddField { path: path.clone(), ..Default::default() };
            update.add.iter().cloned().chain(others.map(named)).collect()
        }
        _ => Vec::new(),
    }
}

/// Checks the paths, amounts and bounds.
///
/// # Errors
/// The first member of the request that is wrong.
pub fn validate(add: &wire::Add) -> Result<(), Invalid> {
    validate_fields(&add.fields)
}

fn wrong_count() -> Invalid {
    Invalid::new("add", format!("must have 1 to {ADD_FIELDS_MAX} fields")).limit(ADD_FIELDS_MAX)
}

pub(crate) fn validate_fields(fields: &[wire::AddField]) -> Result<(), Invalid> {
    if !(1..=ADD_FIELDS_MAX).contains(&fields.len()) {
        return Err(wrong_count());
    }
    for (position, field) in fields.iter().enumerate() {
        path::validate_single(&field.path, "add")?;
        let own = path::canonical(&field.path);
        if fields.iter().take(position).any(|earlier| path::canonical(&earlier.path) == own) {
            return Err(Invalid::new("add", format!("{:?} is listed twice", field.path)));
        }
        let number = |member: &str, text: &String| {
            Decimal::parse(text).filter(Decimal::fits_counter).ok_or_else(|| {
                let detail = format!("must be a number of at most {NUMBER_DIGITS_MAX} digits");
                Invalid::new(format!("{member}.{}", field.path), detail).limit(NUMBER_DIGITS_MAX)
            })
        };
        number("add", &field.amount)?;
        let at_least = field.at_least.as_ref().map(|text| number("atLeast", text)).transpose()?;
        let at_most = field.at_most.as_ref().map(|text| number("atMost", text)).transpose()?;
        if at_most.is_some() && at_least > at_most {
            return Err(Invalid::new(format!("atLeast.{}", field.path), "is greater than atMost"));
        }
    }
    Ok(())
}

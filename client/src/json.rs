//! The caller's values to and from JSON. Alone, `serde_json` writes NaN as `null` and misreads the last bit of some floats.

mod exact;
mod finite;
#[cfg(test)]
mod tests;

pub(crate) use exact::from_slice;
pub(crate) use finite::{to_raw_value, to_vec};

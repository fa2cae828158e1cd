//! Floats in every place that serde has for a value.

use std::collections::BTreeMap;

use proptest::num::f64::{NEGATIVE, NORMAL, POSITIVE, SUBNORMAL, ZERO};
use proptest::prelude::*;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::{from_slice, to_raw_value, to_vec};

#[derive(Debug, Serialize, Deserialize)]
struct Metres(f64);

#[derive(Debug, Serialize, Deserialize)]
struct Point(f64, f64);

#[derive(Debug, Serialize, Deserialize)]
enum Shape {
    Dot,
    Circle(Metres),
    Line(f64, Point),
    Square { side: Option<f64> },
}

#[derive(Debug, Serialize, Deserialize)]
struct Model {
    text: String,
    wide: (i128, u128),
    shapes: Vec<Shape>,
    by_number: BTreeMap<u32, f64>,
    raw: Box<RawValue>,
    open: Open,
}

#[derive(Debug, Serialize, Deserialize)]
struct Open {
    #[serde(flatten)]
    rest: BTreeMap<String, Value>,
}

fn model(text: String, wide: (i128, u128), floats: [f64; 6]) -> Model {
    let [a, b, c, d, e, f] = floats;
    Model {
        text,
        wide,
        shapes: vec![
            Shape::Dot,
            Shape::Circle(Metres(a)),
            Shape::Line(b, Point(0.5, c)),
            Shape::Square { side: Some(d) },
        ],
        by_number: BTreeMap::from([(7, e)]),
        raw: RawValue::from_string("[1.10, 0.12345678901234567890123]".into()).unwrap(),
        open: Open { rest: BTreeMap::from([("any".into(), json!([f, f.to_string(), null, true, -1]))]) },
    }
}

proptest! {
    #[test]
    fn a_model_survives(
        text in any::<String>(),
        wide in any::<(i128, u128)>(),
        floats in proptest::array::uniform6(POSITIVE | NEGATIVE | NORMAL | SUBNORMAL | ZERO),
    ) {
        let written = model(text, wide, floats);
        let bytes = to_vec(&written).unwrap();
        prop_assert_eq!(&bytes, &serde_json::to_vec(&written).unwrap());
        let read: Model = from_slice(&bytes).unwrap();
        prop_assert_eq!(format!("{read:?}"), format!("{written:?}"));
    }
}

#[test]
fn a_float_that_json_lacks_is_refused_with_its_path() {
    let paths = [
        "shapes[1].Circle",
        "shapes[2].Line[0]",
        "shapes[2].Line[1][1]",
        "shapes[3].Square.side",
        "by_number.7",
    ];
    for (place, path) in paths.into_iter().enumerate() {
        for float in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            let mut floats = [1.0; 6];
            floats[place] = float;
            let model = model(String::new(), (0, 0), floats);
            let expected = format!("{path}: {float} is not a JSON number");
            assert_eq!(to_vec(&model).unwrap_err().to_string(), expected);
            assert_eq!(to_raw_value(&model).unwrap_err().to_string(), expected);
        }
    }
    assert!(to_vec(&[f32::NAN]).is_err());
}

#[test]
fn a_type_that_borrows_is_still_read() {
    struct Length(usize);
    impl<'de> Deserialize<'de> for Length {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            <&str>::deserialize(deserializer).map(|text| Self(text.len()))
        }
    }
    let (length, _): (Length, f64) = from_slice(br#"["abc",0.9452706955539223]"#).unwrap();
    assert_eq!(length.0, 3);
}

#[test]
fn the_last_byte_counts() {
    assert_eq!(from_slice::<f64>(b"0.9452706955539223").unwrap(), 0.9452706955539223);
    assert!(from_slice::<Value>(b"{}x").is_err());
}

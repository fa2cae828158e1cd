//! A value is read as it was meant, or a message names the cause.

use std::collections::HashSet;

use serde_json::Value;

use super::super::ids::Ids;
use super::*;
use crate::cli::ColumnType;

/// The JSON of the field `v` in each document, and all notes and errors.
fn column_in(schema: &Schema, text: &str, flags: &str) -> (Vec<String>, String) {
    let args = arguments(&format!("c - {flags}"));
    let (sender, mut receiver) = mpsc::channel(1000);
    let (note, notes) = std::sync::mpsc::channel();
    let sink = Sink::new(&args, RowSet::default(), sender, move |text| note.send(text.to_owned()).unwrap());
    let result = read(Box::new(Cursor::new(text.to_owned())), &args, schema, sink).result;
    let mut messages: Vec<_> = notes.try_iter().filter(|note| note.starts_with("note")).collect();
    messages.extend(result.err().map(|error| format!("stopped: {error:#}")));
    let mut values = Vec::new();
    while let Ok(window) = receiver.try_recv() {
        for document in window.documents {
            values.extend(members::Members::parse(document.item.text()).unwrap().get("v").map(str::to_owned));
        }
        messages.extend(window.settled.into_iter().map(|(_, status)| format!("{status:?}")));
    }
    (values, messages.join("\n"))
}

/// An empty `message` expects none.
#[track_caller]
fn check_in(schema: &Schema, text: &str, flags: &str, expected: &str, message: &str) {
    let (values, messages) = column_in(schema, text, flags);
    assert_eq!(values.join(" "), expected, "{text:.80} {flags}");
    assert!(
        messages.contains(message) && messages.is_empty() == message.is_empty(),
        "{text:.80}: {messages}"
    );
}

#[track_caller]
fn check(text: &str, flags: &str, expected: &str, message: &str) {
    check_in(&Schema::default(), text, flags, expected, message);
}

/// A TSV table with these values in the column `v`.
fn table(values: &[&str]) -> String {
    values.iter().zip(1..).fold("id\tv\n".to_owned(), |text, (value, id)| format!("{text}{id}\t{value}\n"))
}

#[test]
fn signs_and_bare_points_are_numbers_unless_they_look_like_something_else() {
    check(&table(&[".097", "-.5", "+1.25", "−3", ".5e-3"]), "", "0.097 -0.5 1.25 -3 0.5e-3", "");
    check(&table(&["+4930123456", "+15550100123"]), "", r#""+4930123456" "+15550100123""#, "");
    check(&table(&["+1.25", "2."]), "", r#""+1.25" "2.""#, "`--columns v:number` reads +1.25 as 1.25");
    check(&table(&["+1.25", "2."]), "--columns v:number", "1.25 2", "");
    for odd in [".", "-", "+-1", "--1", "1..2", "007", "e5", ".e5", "1.5.", "1,5"] {
        check(&table(&[odd]), "--columns v:number", "", "does not fit");
    }
    assert_eq!(documents("id\n+7\n-8", ""), [r#"{"id":"+7"}"#, r#"{"id":"-8"}"#]);
}

#[test]
fn a_point_that_may_separate_thousands_is_never_read_silently() {
    let both = "`--decimal point` reads 1.500 as 1.500; `--decimal comma` reads 1.500 as 1500";
    for separator in ["\t", "|", ";", ","] {
        let text = "id:price:v\n1:\"19,99\":12\n2:\"7,25\":1.500\n".replace(':', separator);
        check(&text, "", r#""12" "1.500""#, both);
        check(&text, "--decimal comma", "12 1500", "");
    }
    check("id,v\n1,12\n2,1.500", "", "", "can be a decimal point");
    check("id,v\n1,12\n2,1.500", "--decimal point", "12 1.500", "");
    check("id,x,v\n1,0.25,1.500", "", "1.500", "");
    check("id;v\n1;0.125\n2;1.500", "", "0.125 1.500", "");
    let sample: String = (0..1000).map(|id| format!("{id};5\n")).collect();
    let (values, messages) = column_in(&Schema::default(), &format!("id;v\n{sample}1000;1.500"), "");
    assert!(values.len() == 1000 && messages.contains(both), "{messages}");
    assert_eq!(documents("id\n1.000\n1.001", "--decimal comma"), [r#"{"id":1000}"#, r#"{"id":1001}"#]);
}

#[test]
fn grouped_numbers_stay_text_until_the_decimal_mark_is_given() {
    for (value, mark, number) in [
        ("1,234,567.50", "point", "1234567.50"),
        ("12,34,567", "point", "1234567"),
        ("1'234.5", "point", "1234.5"),
        ("-1.234.567,50", "comma", "-1234567.50"),
        ("1\u{202f}234,5", "comma", "1234.5"),
        (",5", "comma", "0.5"),
        ("1,5E+03", "comma", "1.5E+03"),
    ] {
        let flag = format!("--decimal {mark}");
        check(&table(&[value]), "", &members::quote(value), &format!("`{flag}` reads {value} as {number}"));
        check(&table(&[value]), &flag, number, "");
    }
    for odd in ["1.5", "12.34.567", "1.2345", "0.123", "1,2,3", "1,500.25", "1.500 000"] {
        check(&table(&[odd]), "--decimal comma --columns v:number", "", "does not fit");
    }
}

#[test]
fn amounts_and_dates_that_stay_text_are_named() {
    for (values, message) in [
        (["$5", "12 kg", "7%", "(20.25)", "20.25-", "1,50 €", "１２．５"].as_slice(), "is text because"),
        (&["31/01/2024", "1/31/2024 10:00", "31.01.2024", "31 Jan 2024", "2024/01/31"], "YYYY-MM-DD"),
        (&["2024-01-31", "2024-01-31 10:00", "10.1.2.3", "12 Long Street", "555-0100"], ""),
    ] {
        for value in values {
            check(&table(&[value]), "", &members::quote(value), message);
            check(&table(&[value]), "--columns v:text", &members::quote(value), "");
        }
    }
    check("x,v\na,1\nTotal,1", "--generate-ids", "1", "totals row");
    check("x,v\na,1\nTotal,1", "--generate-ids --columns x:text", "1 1", "");
}

#[test]
fn a_column_is_typed_where_its_values_begin() {
    let late = |empty: &str, values: &[&str]| table(&[vec![empty; 1100].as_slice(), values].concat());
    check(&late("", &["12.5", "7"]), "", "12.5 7", "");
    check(&late("", &["10001", "01234"]), "", r#""10001" "01234""#, "");
    check(&late("", &["true"]), "", "true", "");
    let (values, messages) = column_in(&Schema::default(), &late("\"\"", &["7"]), "");
    assert!(values[1100] == r#""7""# && messages.contains("v:number"), "{messages}");
    let damaged = late("", &["1", "2", "\"3"]);
    let (windows, result) = run(Cursor::new(damaged), "--batch 1", Duration::MAX);
    assert_eq!(windows.iter().map(|window| window.documents.len()).sum::<usize>(), 1102);
    assert!(result.unwrap_err().to_string().contains("not closed"));
}

#[test]
fn backslash_escapes_are_decoded_or_kept_only_on_request() {
    let text = table(&[r"C:\\new", r"a\tb\r\nc", r"\N", r"\\N", " \"x ", "", "a\\\tb\r\\\nc"]) + "\\.\n";
    check(&text, "--escapes", r#""C:\\new" "a\tb\r\nc" null "\\N" " \"x " "" "a\tb\r\nc""#, "");
    check(&table(&[r"C:\\new"]), r"--no-quotes --null \N", "", "--escapes");
    check(&table(&[r"C:\\new"]), "--escapes=false", r#""C:\\\\new""#, "");
    check("id,v\n1,\\N", "", "", "--null");
    check(&table(&[r"C:\Users"]), "", r#""C:\\Users""#, "");
    check(&table(&[r"C:\Users"]), "--escapes", "", "unknown escape");
    check("id,v\n1,\"a\\\",b\"\n2,\\N\n3,\"c\\\\\"", "--escapes", r#""a\",b" null "c\\""#, "");
    check(r#"{"id":1,"v":"a\\"\\n"}"#, "--escapes", r#""a\"\n""#, "");
}

#[test]
fn indexes_and_stored_documents_decide_types() {
    let indexed =
        |field: &str, kind| Schema { indexed: [(field.to_owned(), kind)].into(), ..Schema::default() };
    check_in(&indexed("v", ColumnType::Text), &table(&["10001"]), "", r#""10001""#, "");
    check_in(&indexed("v", ColumnType::Text), &table(&["10001"]), "--columns v:number", "10001", "");
    check_in(&indexed("v", ColumnType::Boolean), &table(&["t", "0"]), "", "true false", "");
    check_in(&indexed("v", ColumnType::Number), &table(&["2", "n/a"]), "", "2", "comes from an index");
    check_in(&indexed("v", ColumnType::Number), "id;v\n1;1.500", "", "", "--decimal comma");
    check_in(&indexed("v", ColumnType::Text), "k,id\na,7", "--id k --rename-id v", r#""7""#, "");
    check_in(&indexed("V", ColumnType::Text), &table(&["7"]), "", "", "field `V`");
    check_in(&indexed("V", ColumnType::Text), &table(&["7"]), "--columns v:number", "7", "");
    let mut schema = Schema::default();
    schema.add_stored(r#"{"id":"1","v":"01234"}"#);
    schema.add_stored(r#"{"v":null}"#);
    check_in(&schema, &table(&["10001"]), "", r#""10001""#, "");
    check_in(&schema, &table(&["1,5"]), "--decimal comma", "", "can be text or a number");
    schema.add_stored(r#"{"v":true}"#);
    check_in(&schema, &table(&["10001"]), "", "", "--columns v:text");
    check_in(&schema, &table(&["10001"]), "--columns v:number", "10001", "");
    (0..8).for_each(|_| schema.add_stored(r#"{"v":"02134"}"#));
    check_in(&schema, &table(&["10001"]), "", r#""10001""#, "");
    schema = Schema::default();
    schema.add_stored(r#"{"v":10001}"#);
    check_in(&schema, &table(&["02134", "7"]), "", "7", "comes from stored documents");
    check_in(&schema, &table(&["02134"]), "--columns v:text", r#""02134""#, "");
    check("id,address.city\n1,Oslo", "", "", "");
}

#[test]
fn text_keeps_its_spaces_unless_the_header_is_padded_too() {
    check("id,v\n1, a \n 2 ,b", "", r#"" a " "b""#, "");
    check("id, v\n1, a ", "", r#""a""#, "");
    check("id,v\n1, 5 ", "", "5", "");
}

#[test]
fn rows_of_a_mongodb_export_are_converted_alike_or_refused() {
    let (wrapped, plain) = (r#"{"$numberInt":"1"}"#, "1");
    let [object, text] =
        [r#"{"$oid":"5f"}"#, r#""admin""#].map(|id| format!("{{\"_id\":{id},\"v\":{wrapped}}}\n"));
    check(&format!("{object}{text}"), "--id _id", &format!("{plain} {plain}"), "");
    check(&format!("{text}{object}"), "--id _id", "", "--format mongodb");
    check(r#"{"id":1,"v":{"$date":5}}"#, "--format mongodb", r#"{"$date":5}"#, "stays wrapped");
    check(r#"{"id":1,"v":["$date","{\"$date\":1}"]}"#, "", r#"["$date","{\"$date\":1}"]"#, "");
}

#[test]
fn a_database_s_empty_strings_and_empty_rows_are_data() {
    check("x\tv\na\tb\n\t\n \t \n\n", "--escapes --generate-ids", r#""b" "" " ""#, "");
    check("v\na\n\nb\n", "--escapes --generate-ids --format tsv", r#""a" "" "b""#, "");
    check("x,v\na,b\n,\n\"\",\"\"\n\n", "--generate-ids", r#""b""#, "");
    check("id,v\n1,b\n,\n", "", r#""b""#, "");
    let (values, _) = column_in(&Schema::default(), &table(&["10", "", r"\N"]), "--escapes");
    assert_eq!(values, [r#""10""#, r#""""#, "null"]);
    check(&table(&["10", ""]), "--escapes --columns v:number", "10", "does not fit");
    let late = table(&[["1"; 1000].as_slice(), &[""]].concat());
    let (values, messages) = column_in(&Schema::default(), &late, "--escapes");
    assert!(values.len() == 1000 && messages.contains("does not fit"), "{messages}");
}

#[test]
fn weak_signs_in_other_values_change_nothing_silently() {
    check("id\trank\tv\n1\t1.\t12.500", "--columns rank:text", "", "can be a decimal point");
    let (values, _) = column_in(&Schema::default(), &table(&["+4930123456", "-1"]), "");
    assert_eq!(values, [r#""+4930123456""#, r#""-1""#]);
    check(&table(&["612 345 678", "192.168.100.200"]), "--decimal comma", "", "v:text");
    let indexed = |field: &str| Schema {
        indexed: [(field.to_owned(), ColumnType::Number)].into(),
        ..Schema::default()
    };
    let lists = "id\tv\troles\n1\t1.125\t1,2";
    check_in(&indexed("v"), lists, "--columns roles:text", "", "can be a decimal point");
    check(lists, "--escapes --columns roles:text", "1.125", "");
    check_in(&indexed("a.zip"), "id,a.zip,v\n1,01234,1", "", "1", "");
    check_in(&indexed(r#".["a.zip"]"#), "id,a.zip,v\n1,01234,1", "", "", "comes from an index");
}

#[test]
fn mongodb_dates_have_one_width_up_to_the_last_day() {
    for (written, stored) in [
        ("9999-12-31T23:59:59Z", "9999-12-31T23:59:59.000Z"),
        ("1969-12-31T23:30:00.5-01:00", "1970-01-01T00:30:00.500Z"),
    ] {
        let row = format!(r#"{{"id":1,"v":{{"$date":"{written}"}}}}"#);
        check(&row, "--format mongodb", &members::quote(stored), "");
    }
}

fn ids(text: &str, flags: &str) -> Vec<String> {
    let windows = windows(text, &format!("--generate-ids{flags}"));
    windows.into_iter().flat_map(|window| window.documents).map(|document| document.item.id).collect()
}

#[test]
fn a_generated_id_depends_only_on_the_row_its_repeats_and_the_label() {
    let [a, b, again] = ids("x,y\n1,23\n12,3\n1,23", "").try_into().unwrap();
    assert_eq!(
        [a.as_str(), again.as_str()],
        ["cf449352-92e9-8c95-ac88-0284945d6688", "9252833e-f185-8bce-bda5-e18a094d706a"]
    );
    assert_ne!(a, b);
    assert_eq!(ids("x;y\r\n12;3\r\n1;\"23\"\r\n", " --columns x:text"), [b.as_str(), a.as_str()]);
    let files = ["x,y\n1,23", "x,z\n1,23", "x,y\n1, 23", "x,y\n1,", "x,y\n1,\"\""];
    assert_eq!(files.iter().flat_map(|text| ids(text, "")).collect::<HashSet<_>>().len(), files.len());
    assert_ne!(ids("x,y\n1,23", "=other"), [a]);
    assert_eq!(ids("{\"x\":1}\n{\"x\":1}", ""), ids("[{\"x\": 1}, {\"x\": 1}]", ""));
    let mut limited = Ids::new("");
    limited.rows_max = 2;
    let made: HashSet<_> = "abcacbcdd".as_bytes().chunks(1).map(|row| limited.next([row])).collect();
    assert_eq!(made.len(), 9);
}

#[test]
fn generated_ids_never_replace_a_row_s_own() {
    assert!(failure("id,v\n1,a", "--generate-ids").contains("--rename-id"));
    check(r#"{"id":1}"#, "--generate-ids", "", "--rename-id");
    check("id,x\n1,a\n1,b", "--generate-ids --rename-id v", "1 1", "");
    for flags in ["--generate-ids --id k", "--generate-ids --sort k", "--rename-id k"] {
        let line = format!("borough import c - {flags}");
        assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{flags}");
    }
}

#[test]
fn the_header_of_a_table_without_ids_is_found_by_its_shape() {
    for title in
        ["", "\u{feff}\n\n", "Report\n", "Report:\n:\n", "Exported:today\n\n", "Customers, March 2024\n"]
    {
        for separator in [",", ";", "\t", "|"] {
            let text = format!("{title}name:v\n\"Doe, J\":1\nBo:\n\nAl:3\n").replace(':', separator);
            check(&text, "--generate-ids", "1 3", "");
        }
    }
    check("v\na;b\nc\nd", "--generate-ids", r#""a;b" "c" "d""#, "");
    check("x,v\n\na,1\nb,2", "--generate-ids", "1 2", "");
    check("x,v\na\0,1", "--generate-ids", "1", "");
    assert!(failure("\x7fELF\0\0\n", "--generate-ids").contains("binary"));
    check("x,y\na,b,c\nd,e,f\ng,h,i", "--generate-ids", "", "fewer columns");
    let first: Value = serde_json::from_str(&documents(",v\n0,a\n1,b", "--generate-ids")[0]).unwrap();
    assert_eq!(first, json!({"column1": 0, "v": "a"}));
}

#[test]
fn a_word_index_makes_a_column_text_unless_another_index_has_its_field() {
    for (types, expected) in [(&["words"][..], r#""558207""#), (&["words", "number"][..], "558207")] {
        let field = |kind| serde_json::from_value(json!({"field": "v", "type": kind})).unwrap();
        let mut schema = Schema::default();
        schema.add_indexed(types.iter().map(field).collect());
        check_in(&schema, "id,v\na,558207\n", "", expected, "");
    }
}

#[test]
fn json_that_stays_text_is_named() {
    check("id,v\na,[1]\n", "", r#""[1]""#, "--columns v:json");
    check("id,v\na,[1]\n", "--columns v:text", r#""[1]""#, "");
    check("id,v\na,[draft]\nb,{}\n", "", r#""[draft]" "{}""#, "");
}

//! What each kind of input is read as.

use std::io::Write;
use std::time::Duration;

use clap::Parser;
use indicatif::ProgressBar;
use serde_json::json;
use tokio::sync::mpsc;

use super::*;
use crate::import::progress::RowSet;
use crate::import::rows::{Body, RowWindow, Status};

mod shapes;
mod values;

#[derive(Parser)]
enum Cli {
    Import(ImportArgs),
}

pub fn arguments(line: &str) -> ImportArgs {
    let cli = Cli::try_parse_from(["borough", "import"].into_iter().chain(line.split_whitespace())).unwrap();
    let Cli::Import(args) = cli;
    args
}

fn run(input: impl Read + 'static, flags: &str, age_max: Duration) -> (Vec<RowWindow>, Result<()>) {
    let args = arguments(&format!("c - {flags}"));
    let (sender, mut receiver) = mpsc::channel(1000);
    let mut sink = Sink::new(&args, RowSet::default(), sender, |_| {});
    sink.age_max = age_max;
    let result = read(Box::new(input), &args, &Schema::default(), sink).result;
    (std::iter::from_fn(|| receiver.try_recv().ok()).collect(), result)
}

pub fn windows(input: impl AsRef<[u8]>, flags: &str) -> Vec<RowWindow> {
    let (windows, result) = run(Cursor::new(input.as_ref().to_vec()), flags, Duration::MAX);
    result.unwrap();
    windows
}

/// What the reader found, and what it printed.
pub fn findings(input: &str, args: &ImportArgs) -> (Findings, Vec<String>) {
    let (sender, _windows) = mpsc::channel(1000);
    let (note, notes) = std::sync::mpsc::channel();
    let sink = Sink::new(args, RowSet::default(), sender, move |text| note.send(text.to_owned()).unwrap());
    (
        read(Box::new(Cursor::new(input.to_owned())), args, &Schema::default(), sink),
        notes.try_iter().collect(),
    )
}

/// The documents, and the errors with their lines.
fn rows(input: impl AsRef<[u8]>, flags: &str) -> (Vec<String>, Vec<(u64, String)>) {
    let (mut documents, mut errors) = (Vec::new(), Vec::new());
    for window in windows(input, flags) {
        documents.extend(window.documents.iter().map(|document| document.item.text().to_owned()));
        for (place, status) in window.settled {
            let Status::Rejected(error) = status else { panic!("{status:?}") };
            errors.push((place.line, error));
        }
    }
    (documents, errors)
}

fn documents(input: impl AsRef<[u8]>, flags: &str) -> Vec<String> {
    let (documents, errors) = rows(input, flags);
    assert_eq!(errors, []);
    documents
}

fn failure(input: impl AsRef<[u8]>, flags: &str) -> String {
    format!("{:#}", run(Cursor::new(input.as_ref().to_vec()), flags, Duration::MAX).1.unwrap_err())
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(order).collect()
}

#[test]
fn every_format_encoding_and_line_ending_gives_the_same_documents() {
    let expected @ [a, b] = [r#"{"id":7,"name":"Zoë, \"🦀\" }"}"#, r#"{"id":8,"name":"007"}"#];
    let pretty = |text: &str| format!("{:#}", serde_json::from_str::<serde_json::Value>(text).unwrap());
    let quoted = |text: &str| format!("\"{}\"", text.replace('"', "\"\""));
    let name = quoted("Zoë, \"🦀\" }");
    for text in [
        format!("{a}\n\n{b}"),
        format!("{a}{b}"),
        format!("{}\n{b}\n", a.replace('7', "7.0")),
        format!("[{a},{b}]"),
        format!("[\n{a},\n{b},\n]\n"),
        pretty(&format!("[{a},{b}]")),
        format!("{}\n{}", pretty(a), pretty(b)),
        format!("{}\n{}\n", quoted(a), quoted(b)),
        format!("row_to_json\n{}\n{}\n", quoted(a), quoted(b)),
        format!("id,name\n7,{name}\n8,007"),
        format!("[Report], May\n\nID;name;\n7.0;{name};\n;;\n8.0;007;\n"),
        format!("Exported,today\n\nid,name\n7,{name}\n8,007"),
        format!("Sales\nID,4711\n\nid,name\n7,{name}\n8,007"),
        format!("Customers, March 2024\nid,name\n7,{name}\n8,007"),
        format!("Exported,today\nid,name,2024\n7,{name},\n8,007,"),
        format!("[2024] Report\nid,name\n7,{name}\n8,007"),
        format!("By name, ID, city\nid;name\n7;{name}\n8;007"),
        format!("sep=|\nId | name\n7 | {name}\n  \n8 | 007\n"),
        "id\tname\n7\tZoë, \"🦀\" }\n8\t007\n".to_owned(),
    ] {
        for ending in ["\n", "\r\n", "\r"] {
            let text = text.replace('\n', ending);
            let marked = format!("\u{feff}{text}");
            let (little, big) = (utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes));
            for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(documents(bytes, ""), expected, "{text:?}");
                assert_eq!(documents([gzip(&bytes[..9]), gzip(&bytes[9..])].concat(), ""), expected);
            }
        }
    }
}

#[test]
fn quotes_in_tsv_never_swallow_rows_silently() {
    let text = "id\ttitle\n1\t\"Heroes\n2\tLow\n3\tSingle 12\"\n";
    assert!(failure(text, "").contains("--no-quotes"));
    assert_eq!(documents(text, "--no-quotes").len(), 3);
    assert_eq!(documents(text, "--format csv").len(), 1);
}

#[test]
fn stray_lines_are_rejected_and_the_rest_is_read() {
    for text in [
        "{\"id\":1,\"a\":[\n{\"id\":2}\n{\"id\":3}\n",
        "[2024-01-01 10:00] start\n{\"id\":2}\n{\"id\":3}\n",
        "\"id\",\"n\"\n1,a\n\u{feff}\"id\",\"n\"\n2,b\n",
    ] {
        let (documents, errors) = rows(text, "");
        assert_eq!((documents.len(), errors.len()), (2, 1), "{text}");
    }
}

#[test]
fn a_tar_archive_is_refused() {
    let header = format!("{:\0<257}{:\0<255}", "a.csv", "ustar");
    assert!(failure(header + "name,id\na,1\n", "").contains("tar archive"));
}

#[test]
fn characters_and_escapes_survive_buffer_boundaries() {
    let document = json!({"id": 1, "text": "🦀\\\" ".repeat(100_000)}).to_string();
    assert!(documents(utf16(&format!("\u{feff}[{document}]"), u16::to_le_bytes), "") == [document]);
}

#[test]
fn ndjson_is_stored_as_written() {
    let lines =
        ["{\"id\": 1,\r\"x\":1.00}", r#"{ "id":"a\u0062" }"#, r#"{"id":2,"at":{"$oid":"f"}}"#, r#"{"ID":3}"#];
    assert_eq!(documents(lines.join("\n  "), "--format ndjson"), lines);
}

#[test]
fn keys_are_strings_or_integers_from_the_named_fields() {
    let text =
        "{\"id\":7.0,\"u\":3}\n{\"u\":\"a\\u0062\",\"id\":-5}\n{\"u\":18446744073709551615,\"id\":\"s\"}";
    let keys: Vec<_> = windows(text, "--id u --sort id")[0].documents.iter().map(|d| d.item.key()).collect();
    assert_eq!(keys, [r#""3"/"7""#, r#""ab"/"-5""#, r#""18446744073709551615"/"s""#]);
    let user = r#"{"id":1,"email":"a@b"}"#;
    assert!(rows(user, "--id email").1[0].1.contains("--rename-id"));
    assert_eq!(documents(user, "--id email --rename-id user"), [r#"{"user":1,"email":"a@b"}"#]);
}

#[test]
fn a_bad_row_is_rejected_by_line_and_the_others_are_kept() {
    let long_id = json!({"id": "x".repeat(300)}).to_string();
    let [large, huge] = [2, 8].map(|mib| json!({"id": 3, "x": "x".repeat(mib << 20)}).to_string());
    let odd = ["nonsense", "[]", "{}", r#"{"id":1.5}"#, r#"{"id":""}"#, r#"{"id":{}}"#, r#"{"id":1 2}"#];
    let good @ [a, b] = [r#"{"id":1}"#, r#"{"id":2}"#];
    for bad in odd.into_iter().chain([r#"{"id":9007199254740993.0}"#, &long_id, &large, &huge]) {
        for (text, line) in [
            (format!("{a}\n{bad}\n{b}"), 2),
            (format!("{bad}\n{a}\n{b}"), 1),
            (format!("[{a},\n{bad},\n{b}]"), 2),
        ] {
            for flags in ["", "--sort id"] {
                let (documents, errors) = rows(&text, flags);
                assert_eq!(documents, good, "{bad:.30}");
                assert_eq!(errors.iter().map(|error| error.0).collect::<Vec<_>>(), [line], "{bad:.30}");
            }
        }
    }
    let (documents, errors) =
        rows(b"id,n\r\n,kg\r\n1,\"a\r\nb\"\r\n2\r\n3,a,b\r\nid,n\r\n4,\xe9\r\nTotal,9\r\n", "");
    assert_eq!(documents, [r#"{"id":1,"n":"a\r\nb"}"#]);
    assert_eq!(errors.iter().map(|error| error.0).collect::<Vec<_>>(), [2, 5, 6, 7, 8, 9]);
}

#[test]
fn an_endless_row_is_reported_without_reading_to_its_end() {
    for start in ["{\"id\":\"", "[{\"id\":\"", "id,n\n1,\"", "id,n\n1,", "\"{"] {
        let (sender, mut receiver) = mpsc::channel(1);
        // With the channel closed, the reader stops at the first thing that it reports.
        receiver.close();
        let args = arguments("c -");
        let sink = Sink::new(&args, RowSet::default(), sender, |_| {});
        let counter = ProgressBar::hidden();
        let input = counter.wrap_read(start.as_bytes().chain(std::io::repeat(b'x').take(64 << 20)));
        read(Box::new(input), &args, &Schema::default(), sink).result.unwrap_err();
        assert!((1 << 20..4 << 20).contains(&counter.position()), "{start}: {}", counter.position());
    }
}

#[test]
fn unreadable_input_names_the_cause() {
    let packed = gzip(b"{\"id\":1}\n");
    for (input, cause) in [
        (b"[{\"id\":1},".as_slice(), "array is not closed"),
        (b"[{\"id\":1},\n{\"id\":", "line 2: the JSON value is not closed"),
        (b"id,n\n1,\"a\n2,b\n", "line 2: a quoted field is not closed"),
        (b"id,n\n1,\"a\n2,\"b\"\n", "line 2: a quoted field is not closed"),
        (b"user,state\nann,ID\nben,WA\n", "no column `id` (found: user, state)"),
        (b",user,state\n0,ann,ID\n", "no column `id` (found: user, state)"),
        (b"Report\n\ndoc\n\"{\"\"id\"\":1}\"\n", "--format json-csv"),
        (b"id,n,n\n", "two columns"),
        (b"PK\x03\x04..", "spreadsheet"),
        (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "spreadsheet"),
        (b"\x28\xb5\x2f\xfd", "unpack it"),
        (b"\xff\xfe{\0\"", "UTF-16 text is truncated or damaged"),
        (b"\xff\xfe{\0\0\xd8}\0", "UTF-16 text is truncated or damaged"),
        (b"{\0}\0", "UTF-16 with a byte order mark"),
        (b"\xff\xfe\0\0{\0\0\0", "save it as UTF-8"),
        (&packed[..packed.len() - 4], "gzip"),
        (b"{\"id\":1,\"sort\":\"a\"}\n{\"id\":1,\"sort\":\"b\"}", "export of a sorted collection"),
        (br#"{"boroughExport":{"version":2,"new":1}}"#, "version 2"),
    ] {
        assert!(failure(input, "").contains(cause), "{cause}: {}", failure(input, ""));
    }
}

#[test]
fn csv_values_get_a_type_only_when_it_is_certain() {
    let text = "id,zip,n,ok,code,t\n1,007,9.50,TRUE,12E3,\"\"\n2,12,9007199254740993,false,1E5,\n";
    let expected = [
        r#"{"id":1,"zip":"007","n":9.50,"ok":true,"code":"12E3","t":""}"#,
        r#"{"id":2,"zip":"12","n":9007199254740993,"ok":false,"code":"1E5"}"#,
    ];
    assert_eq!(documents(text, ""), expected);
    assert_eq!(documents(",Group,Other\nid,a,b\n1,2,x", ""), [r#"{"id":1,"a":2,"b":"x"}"#]);
    assert_eq!(documents("id;a;b\n1;1.234;1,5", ""), [r#"{"id":1,"a":"1.234","b":"1,5"}"#]);
    let flags = r"--columns a:text,b:json,c:boolean --null \N";
    let (found, errors) = rows("id,a,b,c\n1, 5,[1],t\n2,\"\\N\",\\N,\n3,,\"1,\"\"x\"\":2\",", flags);
    assert_eq!(found, [r#"{"id":1,"a":" 5","b":[1],"c":true}"#, r#"{"id":2,"a":"\\N","b":null}"#]);
    assert!(errors[0].1.contains("b:json"), "{errors:?}");
    let sample: String = (0..1000).map(|id| format!("{id},5\n")).collect();
    let late = format!("id,zip\n{sample}1000,007");
    let (found, errors) = rows(&late, "");
    assert!(found.len() == 1000 && errors[0].1.contains("--columns zip:text"), "{errors:?}");
    assert_eq!(documents(&late, "--columns zip:text")[1000], r#"{"id":1000,"zip":"007"}"#);
}

#[test]
fn a_key_like_7_0_in_a_text_column_needs_a_declared_type() {
    let mixed = "id,name\n7.0,a\n8.0,c\nA9,b";
    for (text, flags, key, column) in [
        (mixed, "", "7.0", "id"),
        ("id\nA\nB\n7.00", "", "7.00", "id"),
        ("id,at\n1,x\n1,7.0", "--sort at", "7.0", "at"),
        ("id;n\n1.000;a", "", "1.000", "id"),
        ("id\n9007199254740993.0", "", "9007199254740993.0", "id"),
    ] {
        let error = failure(text, flags);
        assert!(error.contains(&format!("the key can be {key:?}")), "{error}");
        assert!(error.contains(&format!("--columns {column}:number")), "{error}");
    }
    assert_eq!(documents("id,n\n7,7.0\n7.5,x\nv1.0,y", "").len(), 3);
    assert_eq!(documents(mixed, "--columns id:text")[0], r#"{"id":"7.0","name":"a"}"#);
    assert_eq!(rows(mixed, "--columns id:number").0, [r#"{"id":7,"name":"a"}"#, r#"{"id":8,"name":"c"}"#]);
}

#[test]
fn fields_written_by_the_csv_crate_are_read_back() {
    let parts = ["", "a", "\"", ",", "\n", "\r", " ", "é"];
    let values: Vec<String> =
        (0..4096_usize).map(|n| [0, 3, 6, 9].map(|shift| parts[(n >> shift) & 7]).concat()).collect();
    let mut writer = ::csv::Writer::from_writer(Vec::new());
    values.iter().for_each(|value| writer.write_record([value, "x", value]).unwrap());
    let bytes = writer.into_inner().unwrap();
    let mut reader = super::csv::Reader::new(BufReader::with_capacity(3, bytes.as_slice()), b',');
    for value in &values {
        let fields: Vec<_> =
            reader.next().unwrap().unwrap().fields.into_iter().map(|field| field.raw).collect();
        assert_eq!(fields, [value.as_bytes(), b"x", value.as_bytes()]);
    }
    assert!(reader.next().unwrap().is_none());
}

#[test]
fn mongodb_wrappers_become_plain_values() {
    const UUID: &str = r#""00112233-4455-4677-8899-aabbccddeeff""#;
    const OLD_UUID: &str = r#"{"$binary":{"base64":"ABEiM0RVRneImaq7zN3u/w==","subType":"03"}}"#;
    for (wrapped, plain) in [
        (r#"{"$numberLong":"9007199254740993"}"#, "9007199254740993"),
        (r#"{"$numberDecimal":"0.10000000000000000001"}"#, "0.10000000000000000001"),
        (r#"{"$numberDouble":"NaN"}"#, r#""NaN""#),
        (r#"[{"$date":"2020-01-01T00:00:00Z"}]"#, r#"["2020-01-01T00:00:00.000Z"]"#),
        (r#"{"$date":{"$numberLong":"-1000"}}"#, r#""1969-12-31T23:59:59.000Z""#),
        (r#"{"$date":1700000000123}"#, r#""2023-11-14T22:13:20.123Z""#),
        (r#"{"$date":"2020-01-01T02:00:00.1+0200"}"#, r#""2020-01-01T00:00:00.100Z""#),
        (r#"{"$date":{"$numberLong":"253402300799999"}}"#, r#""9999-12-31T23:59:59.999Z""#),
        (r#"{"$binary":{"base64":"ABEiM0RVRneImaq7zN3u/w==","subType":"04"}}"#, UUID),
        (r#"{"$binary":"ABEiM0RVRneImaq7zN3u/w==","$type":"04"}"#, UUID),
        (OLD_UUID, OLD_UUID),
        (r#"{"$date":1700000000}"#, r#"{"$date":1700000000}"#),
    ] {
        let expected = [format!(r#"{{"_id":"5f","v":{plain}}}"#)];
        assert_eq!(documents(format!(r#"{{"_id":{{"$oid":"5f"}},"v":{wrapped}}}"#), "--id _id"), expected);
        assert_eq!(
            documents(format!(r#"[{{"_id":"5f","v":{wrapped}}}]"#), "--id _id --format mongodb"),
            expected
        );
    }
}

#[test]
fn expiry_times_must_be_unambiguous() {
    let table = |time: &str| format!("id,e\n1,{time}");
    let times = [
        "2100-01-01T00:00:00Z",
        "2100-01-01 02:00:00+02",
        "2100-01-01 00:00 UTC",
        "4102444800",
        "4102444800000",
    ];
    let never = ["", "infinity", "9999-12-31", "253402300799", "253402300799999"];
    let times = times.map(|time| (time, Some(4_102_444_800_000)));
    for (time, expected) in times.into_iter().chain(never.map(|time| (time, None))) {
        let body = &windows(table(time), "--expires e")[0].documents[0].item.body;
        assert!(
            matches!(body, Body::Timed { expires_ms, .. } if *expires_ms == expected),
            "{time}: {body:?}"
        );
    }
    for time in ["2100-01-01 00:00:00", "2100-01-01", "01/02/2100", "3600"] {
        assert!(rows(table(time), "--expires e").1[0].1.contains("time zone"), "{time}");
    }
    assert_eq!(windows(table("2001-01-01T00:00:00Z"), "--expires e")[0].settled[0].1, Status::Expired);
    assert!(rows(r#"{"id":1}"#, "--expires e").1[0].1.contains("no field `e`"));
}

#[test]
fn a_full_export_that_is_cut_anywhere_or_lacks_a_line_fails() {
    let lines = [
        r#"{"boroughExport":{"version":1,"all":false}}"#,
        r#"{"collection":{"name":"a","options":{}}}"#,
        r#"{"record":{"id":"1","text":" {}\n"}}"#,
        r#"{"end":{"collections":1,"documents":1}}"#,
    ];
    let text = lines.join("\n");
    assert_eq!(documents(&text, ""), [" {}\n"]);
    for end in 0..text.len() {
        assert!(failure(&text[..end], "--format full").contains("truncated"), "{end}");
    }
    assert!(failure(text.replace(lines[2], ""), "").contains("0 of 1 documents"));
    assert!(failure(text.replace("\"options\"", "\"views\":[],\"options\""), "").contains("newer version"));
}

#[test]
fn a_window_ends_at_a_repeated_key_or_when_input_is_slow() {
    let sizes =
        |windows: Vec<RowWindow>| windows.iter().map(|window| window.documents.len()).collect::<Vec<_>>();
    assert_eq!(sizes(windows("id\n1\n2\n1\n3\n4", "")), [2, 3]);
    assert_eq!(sizes(run(b"id\n1\n2\n3\n4\n5".as_slice(), "--batch 2", Duration::ZERO).0), [2, 2, 1]);
}

//! Input that is not a header with rows, or a list of plain documents, is converted or refused.

use super::*;

#[test]
fn a_first_row_that_looks_like_data_is_refused() {
    for text in [
        "a,1\nb,2",
        "Kilogram\t2021-05-01 00:00:00\nLitre\t2021-05-02 00:00:00",
        "AED,Emirati Dirham\nUSD,US Dollar",
        "sku-9,pen\nsku-10,mug",
        "Ada,ada@example.com\nBo,bo@example.com",
        "Ada,active\nGrace,active\nBo,left",
    ] {
        assert!(failure(text, "--generate-ids").contains("--column-names"), "{text}");
        let rows = text.lines().count();
        assert_eq!(documents(text, "--generate-ids --column-names x,y").len(), rows, "{text}");
        assert_eq!(documents(text, "--generate-ids --header").len(), rows - 1, "{text}");
    }
    assert!(failure("ID,Indonesia,273\nIE,Ireland,5", "").contains("--column-names"));
    for text in
        ["Name,City\nAda,London\nGrace,Paris", "ISO,rate\nAED,3\nUSD,1", "name,line1\nanna,High Street"]
    {
        assert_eq!(documents(text, "--generate-ids").len(), text.lines().count() - 1, "{text}");
    }
}

#[test]
fn columns_can_be_named_by_a_flag() {
    let expected = [r#"{"id":1,"name":"Doe, J"}"#, r#"{"id":2,"name":"Roe, R"}"#];
    assert_eq!(documents("1\tDoe, J\n2\tRoe, R\n", "--column-names id,name"), expected);
    assert_eq!(documents("No;Name\n1;Doe, J\n2;Roe, R\n", "--column-names id,name --header"), expected);
    assert!(rows("1,a,b\n2,c,d", "--column-names id,name").0.is_empty());
}

#[test]
fn wrapped_documents_get_advice_that_keeps_their_ids() {
    let rows = r#"[{"name":"Ada Lovelace"},{"name":"Grace Hopper"}]"#;
    let keyed = r#"{"a":{"n":1},"b":{"n":2}}"#;
    for (text, advice) in [
        (format!(r#"{{"total":2,"rows":{rows}}}"#), r#"'."rows"[]'"#),
        (format!(r#"{{"hits":{{"hits":{rows}}}}}"#), r#"'."hits"."hits"[]'"#),
        (keyed.to_owned(), "'to_entries[] | {id: .key} + .value'"),
        (format!(r#"{{"notes":{keyed}}}"#), r#"'."notes" | to_entries[] | {id: .key} + .value'"#),
        (format!(r#"{{"a":{{"n":{rows}}},"b":{{"n":[]}}}}"#), "'to_entries[] | {id: .key} + .value'"),
        (r#"{"a":{"id":1},"b":{"id":2}}"#.to_owned(), "--id _key --rename-id"),
        (r#"{"u1":{"name":"A"},"u2":{"name":"B"},"u3":null}"#.to_owned(), "select(.value | objects)"),
        (r#"{"u1":{"name":"A"},"u2":{"name":"B"},"count":2}"#.to_owned(), "select(.value | objects)"),
        (
            format!(r#"{{"took":1,"_shards":{{"total":1}},"hits":{{"total":2,"hits":{rows}}}}}"#),
            r#"'."hits"."hits"[]'"#,
        ),
    ] {
        assert!(failure(&text, "--generate-ids").contains(advice), "{text}");
        assert!(findings(&text, &arguments("c -")).1.concat().contains(advice), "{text}");
        assert_eq!(documents(&text, "--generate-ids --format json").len(), 1);
    }
    assert_eq!(documents(format!("{{\"lines\":{rows}}}\n").repeat(2), "--generate-ids").len(), 2);
    assert_eq!(documents(r#"{"name":"Ada","address":{"city":"London"}}"#, "--generate-ids").len(), 1);
}

#[test]
fn dynamodb_values_are_unwrapped_or_refused() {
    let item = r#"{"PK":{"S":"a"},"n":{"N":"9007199254740993"},"m":{"M":{"l":{"L":[{"BOOL":true},{"NULL":true}]}}},"s":{"NS":["1",".5"]},"b":{"B":"AQ=="}}"#;
    let plain = r#"{"PK":"a","n":9007199254740993,"m":{"l":[true,null]},"s":[1,0.5],"b":"AQ=="}"#;
    for text in
        [item.to_owned(), format!(r#"{{"Item":{item}}}"#), format!(r#"[{{"PutRequest":{{"Item":{item}}}}}]"#)]
    {
        for key in ["--id PK", "--generate-ids"] {
            assert!(failure(&text, key).contains("--format dynamodb"), "{text}");
            assert_eq!(documents(&text, &format!("{key} --format dynamodb")), [plain]);
        }
    }
    let scan = format!(r#"{{"Items":[{item}],"Count":1}}"#);
    assert!(failure(&scan, "--generate-ids").contains(r#"."Items"[]"#));
    assert!(rows(&scan, "--generate-ids --format dynamodb").1[0].1.contains("`Items`"));
    assert_eq!(documents(item, "--generate-ids --format json"), [item]);
}

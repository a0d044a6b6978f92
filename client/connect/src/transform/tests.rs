use serde_json::json;

use super::*;
use crate::{Field, Type, Value, data::Converter};

fn data(json: &str) -> Data {
    Value::from_json(json.as_bytes()).unwrap().into()
}

fn with_schema(json: &str) -> Data {
    fn schema_of(value: &Value) -> Schema {
        Schema::optional(match value {
            Value::Struct(fields) => {
                Type::Struct(fields.iter().map(|it| Field::new(&*it.0, schema_of(&it.1))).collect())
            }
            Value::Integer(_) => Type::Int64,
            _ => Type::String,
        })
    }
    let value = data(json).value;
    Data { schema: Some(schema_of(&value).into()), value }
}

/// Returns `topic key value`, `dropped` or the error. The result must be the same with a schema, and must fit that.
fn apply(kind: &str, settings: &[(&str, &str)], value: &str) -> String {
    let named = [settings, &[("type", kind)]].concat().into_iter();
    let mut config: Config = named.map(|(name, it)| (format!("transforms.t.{name}"), it.to_owned())).collect();
    config.insert("transforms".to_owned(), "t".to_owned());
    let mut transforms = Transforms::new(&config, Direction::Sink).unwrap();
    let [plain, typed] = [data, with_schema].map(|read| {
        let record =
            Record { offset: 9, timestamp: Some(1000), ..Record::new("shop.orders", read(r#"{"id":1}"#), read(value)) };
        match transforms.apply(record, Some(3), &mut Budget::new(10_000)) {
            Ok(Some(Record { topic, key, value, .. })) => {
                for part in [&key, &value].into_iter().filter(|part| !part.value.is_null()) {
                    assert_eq!(part.schema.is_some(), read("1").schema.is_some());
                    let mut converter = Converter::new("json", true);
                    let written = converter.encode(part.clone()).unwrap();
                    assert_eq!(converter.decode(written.as_ref(), &mut Budget::default()).as_ref(), Ok(part));
                }
                let text = |part: Data| serde_json::to_string(&part.value).unwrap();
                format!("{topic} {} {}", text(key), text(value))
            }
            Ok(None) => "dropped".to_owned(),
            Err(error) => error,
        }
    });
    assert_eq!(plain, typed);
    plain
}

const ROW: &str = r#"{"a":5,"b":"text"}"#;

#[test]
fn fields_are_extracted_replaced_inserted_and_masked() {
    let value = |kind, settings| apply(kind, settings, ROW).replace(r#"shop.orders {"id":1} "#, "");
    assert_eq!(value("ExtractField", &[("field", "b")]), r#""text""#);
    assert_eq!(value("ExtractField$Key", &[("field", "id")]), format!("shop.orders 1 {ROW}"));
    assert!(value("ExtractField$Value", &[("field", "c")]).ends_with("there is no field `c`"));
    assert_eq!(value("ReplaceField", &[("exclude", "a"), ("renames", "b:a")]), r#"{"a":"text"}"#);
    assert_eq!(value("ReplaceField", &[("include", "a,c")]), r#"{"a":5}"#);
    assert!(value("ReplaceField", &[("renames", "b:a")]).contains("two fields"));
    assert_eq!(
        value(
            "InsertField",
            &[("topic.field", "a"), ("partition.field", "p"), ("offset.field", "o"), ("timestamp.field", "t")]
        ),
        r#"{"b":"text","a":"shop.orders","p":3,"o":9,"t":1000}"#
    );
    assert_eq!(value("MaskField", &[("fields", "a,b"), ("replacement", "***")]), r#"{"a":0,"b":"***"}"#);
    assert_eq!(value("ValueToKey", &[("fields", "b")]), format!(r#"shop.orders {{"b":"text"}} {ROW}"#));
}

#[test]
fn tombstones_pass_and_other_values_than_structs_fail() {
    for (kind, setting) in [("ExtractField", "field"), ("InsertField", "topic.field"), ("ValueToKey", "fields")] {
        assert_eq!(apply(kind, &[(setting, "a")], "null"), r#"shop.orders {"id":1} null"#);
        assert!(apply(kind, &[(setting, "a")], "5").contains("it needs a struct"));
    }
}

#[test]
fn a_topic_is_renamed_only_if_all_of_it_matches() {
    let route = |regex| apply("RegexRouter", &[("regex", regex), ("replacement", "$1_copy")], "1");
    assert!(route(r"shop\.(.*)").starts_with("orders_copy "));
    assert!(route("(shop)|x").starts_with("shop.orders "));
}

#[test]
fn a_change_event_becomes_its_row() {
    let update = json!({"before": {"a": 1}, "after": {"a": 2}, "op": "u"}).to_string();
    let delete = json!({"before": {"a": 2}, "after": null, "op": "d"}).to_string();
    let rows = |mode| {
        let row = |event| apply("ExtractNewRecordState", &[("delete.tombstone.handling.mode", mode)], event);
        [&*update, &*delete, "null"].map(|event| row(event).replace(r#"shop.orders {"id":1} "#, ""))
    };
    assert_eq!(rows("tombstone"), [r#"{"a":2}"#, "null", "null"]);
    assert_eq!(rows("drop"), [r#"{"a":2}"#, "dropped", "dropped"]);
    assert_eq!(rows("rewrite"), [r#"{"a":2,"__deleted":"false"}"#, r#"{"a":2,"__deleted":"true"}"#, "dropped"]);
    assert!(apply("ExtractNewRecordState", &[], ROW).contains("no change of a row"));
}

#[test]
fn settings_cannot_multiply_a_record() {
    let (long, value) = ("x".repeat(6000), r#"{"a":{"b":"","c":""}}"#);
    assert!(apply("MaskField", &[("fields", "a"), ("replacement", &long)], value).contains("in memory"));
    assert!(apply("InsertField", &[("static.field", &long), ("static.value", &long)], value).contains("in memory"));
    assert!(apply("RegexRouter", &[("regex", ".*"), ("replacement", &"$0".repeat(500))], value).contains("longer"));
    assert_eq!(apply("ValueToKey", &[("fields", "a,a,a")], value), apply("ValueToKey", &[("fields", "a")], value));
}

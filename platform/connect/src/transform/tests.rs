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
    let long = "x".repeat(6000);
    let value = r#"{"a":{"b":"","c":""}}"#;
    assert!(apply("MaskField", &[("fields", "a"), ("replacement", &long)], value).contains("in memory"));
    assert!(apply("InsertField", &[("static.field", &long), ("static.value", &long)], value).contains("in memory"));
    assert!(apply("RegexRouter", &[("regex", ".*"), ("replacement", &"$0".repeat(500))], value).contains("longer"));
    assert_eq!(apply("ValueToKey", &[("fields", "a,a,a")], value), apply("ValueToKey", &[("fields", "a")], value));
}

#[test]
fn times_and_types_are_converted_or_rejected() {
    let value = |kind, settings: &[_], value| apply(kind, settings, value).replace(r#"shop.orders {"id":1} "#, "");
    let time = |target, text| {
        value(
            "TimestampConverter",
            &[("field", "a"), ("target.type", target), ("format", "yyyy-MM-dd'T'HH:mm:ss.SSSXXX")],
            text,
        )
    };
    assert_eq!(time("string", r#"{"a":-1,"b":2}"#), r#"{"a":"1969-12-31T23:59:59.999Z","b":2}"#);
    assert_eq!(time("Timestamp", r#"{"a":"1970-01-02T05:30:00.007+05:30"}"#), r#"{"a":86400007}"#);
    assert!(time("unix", r#"{"a":"2023-02-29T00:00:00.000Z"}"#).ends_with("a cannot be converted"));
    assert!(value("TimestampRouter", &[], "1").starts_with("shop.orders-19700101 "));
    assert_eq!(value("Cast", &[("spec", "a:string,b:int8")], r#"{"a":5,"b":"7.9"}"#), r#"{"a":"5","b":7}"#);
    assert!(value("Cast", &[("spec", "int8")], "128").ends_with("cannot be converted"));
    assert_eq!(value("HoistField", &[("field", "line")], "5"), r#"{"line":5}"#);
    assert_eq!(value("Flatten", &[], r#"{"b":{"z":1,"c":{"d":2}},"a":3}"#), r#"{"b.z":1,"b.c.d":2,"a":3}"#);
}

const INSERT: &str = r#"{"before":null,"after":{"id":"e1","aggregatetype":"order","aggregateid":"7","payload":"p"},"source":{"table":"t","ts_ms":5},"op":"c"}"#;

#[test]
fn a_change_event_gives_its_fields_and_hides_no_column() {
    let row = apply("ExtractNewRecordState", &[("add.fields", "op,table,source.ts_ms:at")], INSERT);
    assert!(row.ends_with(r#""payload":"p","__op":"c","__table":"t","__at":5}"#), "{row}");
    for (kind, setting, name) in [("MaskField", "fields", "after.payload"), ("ReplaceField", "exclude", "payload")] {
        assert!(apply(kind, &[(setting, name)], INSERT).contains("`payload` is inside of a change event"));
    }
}

#[test]
fn only_new_rows_of_an_outbox_are_events() {
    assert_eq!(apply("EventRouter", &[], INSERT), r#"outbox.event.order "7" "p""#);
    let wrapped = apply("EventRouter", &[("table.fields.additional.placement", "id:envelope:event")], INSERT);
    assert!(wrapped.ends_with(r#"{"payload":"p","event":"e1"}"#));
    for other in [&INSERT.replace(r#""c""#, r#""d""#), "null"] {
        assert_eq!(apply("EventRouter", &[], other), "dropped");
    }
}

#[test]
fn a_predicate_chooses_the_records_of_a_transform() {
    let config = json!({
        "transforms": "f", "transforms.f.type": "Filter", "transforms.f.predicate": "p", "transforms.f.negate": true,
        "predicates": "p", "predicates.p.type": "FieldMatches", "predicates.p.field": "a.b", "predicates.p.pattern": "1|x",
    });
    let mut transforms = Transforms::new(&crate::config::from_json(&config).unwrap(), Direction::Source).unwrap();
    let is_kept = |value| {
        transforms.apply(Record::new("t", Data::NULL, data(value)), None, &mut Budget::default()).unwrap().is_some()
    };
    assert_eq!(
        [r#"{"a":{"b":1}}"#, r#"{"a":{"b":"x"}}"#, r#"{"a":{"b":11}}"#, "null"].map(is_kept),
        [true, true, false, false]
    );
}

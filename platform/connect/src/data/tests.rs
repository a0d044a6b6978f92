use proptest::prelude::*;
use serde_json::json;

use super::*;

fn decode(converter: &mut Converter, text: &str) -> Result<Data, String> {
    converter.decode(Some(&Bytes::copy_from_slice(text.as_bytes())), &mut Budget::new(1 << 20))
}

fn encode(converter: &mut Converter, data: Data) -> String {
    String::from_utf8(converter.encode(data).unwrap().unwrap().into()).unwrap()
}

fn with_schemas() -> Converter {
    Converter::new("json", true)
}

#[test]
fn plain_json_keeps_every_digit_and_the_order_of_fields() {
    let text = r#"{"z":0.10,"a":[12345678901234567890123,1e400,-9223372036854775808],"m":{"é\n":null}}"#;
    let mut json = Converter::new("json", false);
    let data = decode(&mut json, text).unwrap();
    assert_eq!(encode(&mut json, data), text);
}

#[test]
fn a_tombstone_stays_one_in_every_format() {
    for (format, has_schemas) in [("bytes", false), ("string", false), ("json", false), ("json", true)] {
        let mut converter = Converter::new(format, has_schemas);
        assert_eq!(converter.decode(None, &mut Budget::default()), Ok(Data::NULL));
        assert_eq!(converter.encode(Data::new(Value::Null, &Schema::optional(Type::String).into())), Ok(None));
    }
}

#[test]
fn an_envelope_in_javas_format_is_read_by_its_schema_and_written_back() {
    let decimal = "org.apache.kafka.connect.data.Decimal";
    let of = |kind: &str| json!({"type": kind, "optional": false});
    let envelope = json!({
        "schema": {"type": "struct", "optional": false, "name": "shop.Order", "fields": [
            {"field": "id", "type": "int32", "optional": false},
            {"field": "price", "type": "bytes", "optional": true, "name": decimal, "version": 1, "parameters": {"scale": "2"}},
            {"field": "weight", "type": "float", "optional": true},
            {"field": "ratio", "type": "double", "optional": true},
            {"field": "photo", "type": "bytes", "optional": true},
            {"field": "sizes", "type": "map", "optional": true, "keys": of("int8"), "values": of("string")},
            {"field": "tags", "type": "array", "optional": true, "items": of("boolean")},
        ]},
        "payload": {"id": 7, "price": "+y4=", "weight": 0.1, "ratio": "NaN", "photo": "AP8=", "sizes": [[1, "s"]], "tags": null},
    });
    let data = decode(&mut with_schemas(), &envelope.to_string()).unwrap();
    assert_eq!(data.value.field("price"), Some(&Value::Decimal("-12.34".to_owned())));
    assert_eq!(data.value.field("weight"), Some(&Value::Float32(0.1)));
    assert_eq!(data.value.field("photo"), Some(&Value::Bytes(vec![0, 255].into())));
    assert_eq!(serde_json::from_str::<serde_json::Value>(&encode(&mut with_schemas(), data)).unwrap(), envelope);
}

#[test]
fn malformed_input_is_an_error_that_says_why() {
    let envelope =
        |schema: serde_json::Value, payload: serde_json::Value| json!({"schema": schema, "payload": payload});
    let row = json!({"type": "struct", "fields": [{"field": "id", "type": "int8"}]});
    let huge = json!({"type": "bytes", "name": "org.apache.kafka.connect.data.Decimal", "parameters": {"scale": "-2000000000"}});
    for (input, expected) in [
        (json!({"id": 1}).to_string(), "schemas.enable=false"),
        (envelope(row.clone(), json!({"id": 128})).to_string(), "field `id`: it does not fit its type \"int8\""),
        (envelope(row, json!({})).to_string(), "field `id`: it is null or missing"),
        (envelope(huge, json!("AQ==")).to_string(), "needs a scale"),
        (format!(r#"{{"schema":null,"payload":{}{}}}"#, "[".repeat(5000), "]".repeat(5000)), "nested"),
    ] {
        let error = decode(&mut with_schemas(), &input).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let inexact = Data::new(Value::Decimal("0.125".to_owned()), &Schema::required(Type::Decimal { scale: 2 }).into());
    assert!(with_schemas().encode(inexact).is_err());
}

#[test]
fn a_small_record_that_expands_is_refused() {
    let array = |items, item, count| json!({"schema": {"type": "array", "items": items}, "payload": vec![item; count]});
    let row = |name: &str, count| json!({"type": "struct", "fields": vec![json!({"field": name, "type": "int8", "optional": true}); count]});
    let decimal = |scale| json!({"type": "bytes", "name": "org.apache.kafka.connect.data.Decimal", "parameters": {"scale": scale}});
    for (items, item, count) in [
        (row("", 200), json!({}), 200),
        (row(&"\0".repeat(1000), 1), json!({}), 200),
        (decimal("16383"), json!("AQ=="), 100),
        (decimal("-16383"), json!("AQ=="), 100),
        (json!({"type": "int8"}), json!(0), 40_000),
    ] {
        decode(&mut with_schemas(), &array(items.clone(), item.clone(), count / 10).to_string()).unwrap();
        let error = decode(&mut with_schemas(), &array(items, item, count).to_string()).unwrap_err();
        assert!(error.starts_with("the record takes more than"), "{error}");
    }
}

#[test]
fn work_on_a_dropped_schema_is_forgotten() {
    let mut results = PerSchema::new();
    let result = Arc::new(());
    for _ in 0..10 {
        results.get(&Schema::required(Type::Int8).into(), || Arc::clone(&result));
    }
    assert_eq!(Arc::strong_count(&result), 2);
}

proptest! {
    #[test]
    fn decimals_pass_through_an_envelope_unchanged(whole in "-?[1-9][0-9]{0,40}|0", fraction in "[0-9]{0,30}") {
        let text = if fraction.is_empty() { whole } else { format!("{whole}.{fraction}") };
        let data = Data::new(Value::Decimal(text), &Schema::required(Type::Decimal { scale: fraction.len() as i32 }).into());
        let written = encode(&mut with_schemas(), data.clone());
        prop_assert_eq!(decode(&mut with_schemas(), &written), Ok(data));
    }
}

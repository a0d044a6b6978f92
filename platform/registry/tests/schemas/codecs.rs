use std::collections::BTreeMap;

use kauri_registry::in_memory;
use kauri_schema::{Avro, Error, Format, JsonSchema, Protobuf, Reference, Schema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{assert_fails, block_on, decode, encode, record, register, schema};

const PRICE: &str = "{'name':'price','type':{'type':'bytes','logicalType':'decimal','precision':30,'scale':2}}";

#[test]
fn avro_holds_the_types_of_serde() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Payment {
        Cash { note: Option<String> },
        Card { note: Option<String> },
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order {
        price: String,
        payment: Payment,
        photo: Vec<u8>,
        sizes: BTreeMap<String, Vec<f32>>,
    }
    let registry = in_memory();
    let payment = |name| record("{'name':'note','type':['null','string']}").replace('R', name);
    register(&registry, "card", Format::Avro, &payment("Card")).unwrap();
    let text = record(&format!(
        "{PRICE}, {{'name':'payment','type':[{},'Card']}}, {{'name':'photo','type':'bytes'}},
         {{'name':'sizes','type':{{'type':'map','values':{{'type':'array','items':'float'}}}}}}",
        payment("Cash")
    ));
    let codec = Avro::new(&registry).schema(&text).reference("Card", "card", 1);
    let (price, sizes) = ("-1234567890123456789012.30".to_owned(), [("s".to_owned(), vec![0.1])].into());
    let order = Order { price, payment: Payment::Card { note: None }, photo: vec![0, 255], sizes };
    let bytes = block_on(codec.encode("orders", &order)).unwrap();
    let json =
        "{'price':-1234567890123456789012.30,'payment':{'Card':{'note':null}},'photo':'AP8=','sizes':{'s':[0.1]}}";
    assert_eq!(
        (decode(&registry, &bytes).unwrap(), encode(&registry, 2, json).unwrap()),
        (json.to_owned(), bytes.clone())
    );
    assert_eq!(block_on(codec.decode(&bytes)), Ok(order));
}

#[test]
fn avro_resolves_the_writers_schema_to_the_readers() {
    let (registry, symbols) =
        (in_memory(), "{'name':'e','type':{'type':'enum','name':'E','default':'A','symbols':['A','B']}}");
    let time = "{'name':'old','type':{'type':'int','logicalType':'time-millis'}}";
    register(&registry, "s", Format::Avro, &record(&format!("{time},{PRICE},{symbols}"))).unwrap();
    let bytes = encode(&registry, 1, "{'old':-2,'price':1.5,'e':'B'}").unwrap();
    assert_eq!(bytes, [0, 0, 0, 0, 1, 3, 4, 0, 150, 2]);
    let read = |fields: &str| block_on(Avro::<Value>::new(&registry).schema(&record(fields)).decode(&bytes));
    assert_eq!(
        read("{'name':'new','aliases':['old'],'type':['null','double'],'default':null}"),
        Ok(json!({"new": -2.0}))
    );
    assert_eq!(read("{'name':'more','type':{'type':'array','items':'int'},'default':[1]}"), Ok(json!({"more": [1]})));
    assert_eq!(read(&symbols.replace(",'B'", "")), Ok(json!({"e": "A"})));
    assert_eq!(read(&PRICE.replace(":2", ":4")), Ok(json!({"price": "1.50"})));
    assert_fails(
        read("{'name':'old','type':{'type':'long','logicalType':'time-micros'}}"),
        "field `old`: a time in milliseconds",
    );
    assert_fails(read("{'name':'more','type':'int'}"), "field `more`: the writer lacks it");
    assert!(matches!(read("{"), Err(Error::Invalid(_))));
    assert_fails(decode(&registry, &[&bytes[..], &[0]].concat()), "1 bytes are left");
    assert!((0..bytes.len()).all(|end| matches!(decode(&registry, &bytes[..end]), Err(Error::Record(_)))));
}

#[test]
fn a_writer_neither_drops_nor_rounds() {
    for (format, text, json, expected) in [
        (Format::Avro, &*record(PRICE), "{'price':1.005}", "field `price`: it must be a decimal"),
        (Format::Avro, &record(PRICE), "{'price':1e28}", "within its precision"),
        (Format::Avro, &record(PRICE), "{'price':1,'tax':1}", "field `tax`: the schema has no such field"),
        (Format::Avro, &record(PRICE), "{'price':'1.0_0'}", "a decimal"),
        (Format::Avro, "['long','double']", "12345678901234567890.12", "one of long, double"),
        (Format::Avro, "'int'", "2147483648", "of the type int"),
        (Format::Avro, "'float'", "1e39", "of the type float"),
        (Format::Protobuf, "message M { M m = 1; uint32 a = 2; }", "{'m':{'a':-1}}", "field `m.a`"),
        (Format::Protobuf, "message M { oneof o { bool a = 1; bool b = 2; } }", "{'a':false,'b':true}", "oneof"),
        (Format::Json, "{'properties':{'a':{'maximum':1}}}", "{'a':2}", "at #/a"),
    ] {
        let registry = in_memory();
        assert_fails(encode(&registry, register(&registry, "s", format, text).unwrap(), json), expected);
    }
}

#[test]
fn protobuf_reads_only_its_own_message_and_cuts_no_number() {
    #[derive(PartialEq, prost::Message)]
    struct Line {
        #[prost(int32, tag = "1")]
        count: i32,
    }
    let registry = in_memory();
    let text = schema(Format::Protobuf, "message Other {} message Line { int32 count = 1; }").text;
    let codec = Protobuf::new(&registry).schema(&text);
    assert_fails(block_on(codec.encode("lines", &Line { count: 3 })), "Other has no field number 1");
    let codec = codec.message("Line");
    assert_eq!(block_on(codec.encode("lines", &Line { count: 3 })).unwrap(), [0, 0, 0, 0, 1, 2, 2, 8, 3]);
    assert_fails(block_on(codec.decode(&[0, 0, 0, 0, 1, 0])), "it is a Other, and no Line");

    register(
        &registry,
        "lines-value",
        Format::Protobuf,
        "message Line { int64 count = 1; bool new = 2; } message Other {}",
    )
    .unwrap();
    let read = |json| block_on(codec.decode(&encode(&registry, 2, json).unwrap()));
    assert_eq!(read("{'count':-3,'new':true}"), Ok(Line { count: -3 }));
    assert_fails(decode(&registry, &[0, 0, 0, 0, 2, 0, 24, 1]), "Line has no field number 3");
    assert_fails(decode(&registry, &[0, 0, 0, 0, 1, 2, 2, 8, 128, 128, 128, 128, 16]), "32 bits");
    assert_fails(read("{'count':4294967296}"), "field `count`: its value does not fit");
}

#[test]
fn a_descriptor_is_printed_with_its_options_and_its_order_of_messages() {
    let text = r"syntax = 'proto2'; package p; import 'confluent/meta.proto'; option java_package = 'é\n';
        message M {
            message A {} map<int32, A> b = 5 [(confluent.field_meta) = { doc: 'd', params: { key: 'k', value: 'v' } }];
            message C {} oneof o { group D = 2 { required bytes e = 1 [default = '\000\'']; } double f = 3 [default = -inf]; }
            extensions 10 to max; reserved 7, 8 to 9; reserved 'g';
            enum E { option allow_alias = true; Z = 1; Y = 1 [deprecated = true]; reserved -3 to -1; }
        }
        extend M { repeated sint32 h = 10 [packed = true]; }
        service S { rpc Get(stream M) returns (M.A) { option deprecated = true; } }";
    let serialized = |text: &str| {
        let registry = in_memory();
        block_on(registry.register("s", &Schema::new(Format::Protobuf, text))).unwrap();
        block_on(registry.request::<Schema>("GET", "/schemas/ids/1?format=serialized", None)).unwrap().text
    };
    let descriptor = serialized(&text.replace('\'', "\""));
    assert_eq!(serialized(&descriptor), descriptor);
}

#[test]
fn json_is_checked_against_its_references() {
    let registry = in_memory();
    register(&registry, "small", Format::Json, "{'definitions':{'n':{'maximum':9}}}").unwrap();
    let text = r#"{"$id":"https://shop.example/a/list.json","items":{"$ref":"small.json#/definitions/n"}}"#;
    let codec = JsonSchema::<Vec<u8>>::new(&registry).schema(text);
    assert_fails(block_on(codec.encode("t", &vec![])), "small.json is not among its references");
    let codec = codec.reference("small.json", "small", 1);
    assert_fails(block_on(codec.clone().without_registering().encode("t", &vec![])), "no subject t-value");
    assert_fails(block_on(codec.encode("t", &vec![10])), "at #/0");
    assert_eq!(block_on(async { codec.decode(&codec.encode("t", &vec![9]).await?).await }), Ok(vec![9]));
}

#[test]
fn references_that_meet_again_give_one_name_one_meaning() {
    let registry = in_memory();
    let add = |subject, format, text: &str, used: &[(&str, i32)]| {
        let reference = |&(name, version): &(&str, i32)| Reference { name: name.into(), subject: name.into(), version };
        block_on(
            registry.register(
                subject,
                &Schema { references: used.iter().map(reference).collect(), ..schema(format, text) },
            ),
        )
    };
    add("m", Format::Protobuf, "message M {}", &[]).unwrap();
    add("m", Format::Protobuf, "message M { bool new = 1; }", &[]).unwrap();
    add("l", Format::Protobuf, "import 'm';", &[("m", 1)]).unwrap();
    let id = add("o", Format::Protobuf, "import 'l'; import 'm'; message O { M m = 1; }", &[("l", 1), ("m", 2)]);
    encode(&registry, id.unwrap(), "{'m':{'new':true}}").unwrap();

    let holder = |name, inner: &str| record("{'name':'r','type':@}").replace('R', name).replace('@', inner);
    add("R", Format::Avro, &record(PRICE), &[]).and(add("R", Format::Avro, &record(""), &[])).unwrap();
    add("A", Format::Avro, &holder("A", "'R'"), &[("R", 1)]).unwrap();
    add("B", Format::Avro, &holder("B", &record(PRICE)), &[]).unwrap();
    assert_fails(add("u", Format::Avro, "['A','R']", &[("A", 1), ("R", 2)]), "version 1 of R and to version 2");
    assert_fails(add("u", Format::Avro, "['B','R']", &[("B", 1), ("R", 2)]), "not valid Avro");
    encode(&registry, add("u", Format::Avro, "['A','B']", &[("A", 1), ("B", 1)]).unwrap(), "{'B':{'r':{'price':1}}}")
        .unwrap();
}

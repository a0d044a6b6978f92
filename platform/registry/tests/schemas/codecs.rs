use std::collections::BTreeMap;

use kauri_registry::in_memory;
use kauri_schema::{
    Avro, Budget, Error, Format, JsonSchema, Notation, Parsed, Protobuf, Reference, Registered, Schema,
};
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
    let price = "-1234567890123456789012.30".to_owned();
    let sizes = [("s".to_owned(), vec![0.1])].into();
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
    let registry = in_memory();
    let symbols = "{'name':'e','type':{'type':'enum','name':'E','default':'A','symbols':['A','B']}}";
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

/// A schema as an import leaves it, without the rules for a new one.
fn imported(format: Format, text: &str) -> Registered {
    let schema = schema(format, text);
    Registered { id: 1, parsed: Parsed::new(&schema, &[]).expect(text), schema: schema.into() }
}

/// Writes JSON in one notation, and reads it in another.
fn convert(schema: &Registered, json: &str, from: Notation, to: Notation) -> Result<String, Error> {
    let value = kauri_schema::Value::from_json(json.replace('\'', "\"").as_bytes()).unwrap();
    let mut bytes = Vec::new();
    schema.encode_as(from, &value, None, &mut bytes)?;
    let (value, _) = schema.decode_as(to, &bytes, &mut Budget::default())?;
    Ok(serde_json::to_string(&value).unwrap().replace('"', "'"))
}

fn round_trip(schema: &Registered, json: &str) -> Result<String, Error> {
    convert(schema, json, Notation::Plain, Notation::Plain)
}

#[test]
fn spellings_that_other_registries_take_are_valid() {
    for (format, text, json) in [
        (Format::Avro, &*record("{'name':'größe','type':['null','R']}").replace('R', "erp.2024.Maß"), "{'größe':null}"),
        (
            Format::Avro,
            "{'type':'array','items':{'type':'enum','name':'E','symbols':['Ä','_hex_41']}}",
            "['Ä','_hex_41']",
        ),
        (Format::Json, "{'$schema':'http://json-schema.org/draft-04/schema#','required':[]}", "{}"),
        (Format::Json, "{'definitions':{'P<U, V[]>':{}},'items':{'$ref':'#/definitions/P<U, V[]>'}}", "[1]"),
        (Format::Json, "{'$id':'s/a.json','$ref':'a.json#/definitions/a','definitions':{'a':{}}}", "1"),
        (
            Format::Avro,
            &record("{'name':'a','type':{'type':'record','name':'n.S','fields':[{'name':'r','type':['null','R']}]}}"),
            "{'a':{'r':null}}",
        ),
        (Format::Json, "{'const':{'required':[]}}", "{'required':[]}"),
        (Format::Protobuf, "message M { int32 a = 1 [(confluent.field_meta).tags = ['PII', 'b']]; }", "{'a':1}"),
        (
            Format::Protobuf,
            "option (go.all) = [1, 2]; message M { map<bool, bool> a = 1 [new = true]; }",
            "{'a':{'true':false}}",
        ),
    ] {
        let schema = imported(format, text);
        assert_eq!(schema.parsed.check_new(), Ok(()));
        assert_eq!(round_trip(&schema, json).unwrap(), json);
    }
    assert_fails(Parsed::new(&Schema::new(Format::Protobuf, "edition = '2023';"), &[]), "editions are not supported");
}

#[test]
fn an_imported_schema_is_read_though_a_new_one_is_refused() {
    for (text, json, expected) in [
        (&*record("{'name':'a','type':'string','default':null}"), "{'a':''}", "field `a` of R: the default null"),
        (&record("{'name':'a.b c','type':'int'}"), "{'a.b c':1}", "no valid name"),
        (&record("{'name':'a','type':'int','order':'up'}"), "{'a':1}", "the order"),
        ("{'type':'enum','name':'E','symbols':['A'],'default':'B'}", "'A'", "none of its symbols"),
    ] {
        let old = imported(Format::Avro, text);
        assert_fails(old.parsed.check_new(), expected);
        assert_eq!(round_trip(&old, json).unwrap(), json);
        let reference = Reference { name: "R".into(), subject: "r".into(), version: 1 };
        let user = Parsed::new(&schema(Format::Avro, "['int']"), &[(&reference, &old.schema.text)]);
        assert_eq!(user.unwrap().check_new(), Ok(()));
    }
    let old = imported(Format::Json, "{'$ref':'https://shop.example/a.json'}");
    assert_fails(old.parsed.check_new(), "nothing is fetched");
    assert_fails(round_trip(&old, "7"), "cannot be checked");
    assert_eq!(old.decode(&[0, 0, 0, 0, 1, b'7'], &mut Budget::default()), Ok((7.into(), None)));
}

#[test]
fn protobuf_has_its_standard_json() {
    let imports = ["any", "duration", "field_mask", "struct", "wrappers"]
        .map(|it| format!("import 'google/protobuf/{it}.proto';"));
    let with = |kind| {
        imported(
            Format::Protobuf,
            &format!("package google.protobuf; {} message M {{ {kind} a_b = 1; }}", imports.concat()),
        )
    };
    for (kind, json) in [
        ("repeated Duration", "['1.500s','-0.000000001s','1000s',{'seconds':'1','nanos':-1}]"),
        ("Struct", "{'a':[1,0.5,null,true,'NaN',{},[]],'fields':{'b':null}}"),
        ("Value", "null"),
        ("optional NullValue", "null"),
        ("ListValue", "[]"),
        ("repeated FieldMask", "['a.firstName,b','',{'paths':['line_1']}]"),
        ("Int64Value", "'0'"),
        ("Any", "{'@type':'t/google.protobuf.M','aB':{'@type':'t/google.protobuf.Duration','value':'1s'}}"),
        ("Any", "{'typeUrl':'t/Unknown','value':'AA=='}"),
    ] {
        let json = format!("{{'aB':{json}}}");
        let plain = round_trip(&with(kind), &json).unwrap();
        assert_eq!(convert(&with(kind), &plain, Notation::Plain, Notation::Standard).unwrap(), json);
    }
    assert_eq!(round_trip(&with("Value"), "{}").unwrap(), "{}");
    assert_eq!(round_trip(&with("repeated int64"), "{'aB':[1e3,'2.0']}").unwrap(), "{'a_b':[1000,2]}");
    assert_eq!(round_trip(&with("bytes"), "{'aB':'_w'}").unwrap(), "{'a_b':'/w=='}");
    assert_fails(round_trip(&with("int32"), "{'aB':1.5}"), "int32");
    assert_fails(round_trip(&with("int32"), "{'aB':1,'a_b':2}"), "twice");
    assert_fails(round_trip(&with("Duration"), "{'aB':'0.0000000001s'}"), "a duration");
    let for_sinks = convert(&with("Duration"), "{'aB':'2s'}", Notation::Plain, Notation::Fields);
    assert_eq!(for_sinks.unwrap(), "{'a_b':{'seconds':2,'nanos':0}}");
}

#[test]
fn avro_has_its_standard_json() {
    let nullable = |kind: &str| imported(Format::Avro, &format!("['null',{kind}]"));
    let order = nullable(&record(&format!("{PRICE},{{'name':'b','type':'bytes'}}")).replace('R', "my-shop.R"));
    let standard = "{'my-shop.R':{'price':'ÿ','b':'abcd'}}";
    let plain = "{'price':-0.01,'b':'YWJjZA=='}";
    assert_eq!(convert(&order, standard, Notation::Standard, Notation::Plain).unwrap(), plain);
    assert_eq!(convert(&order, plain, Notation::Plain, Notation::Standard).unwrap(), standard);
    assert_eq!(round_trip(&order, &format!("{{'my-shop.R':{plain}}}")).unwrap(), plain);
    let map = nullable("{'type':'map','values':'int'}");
    assert_eq!(round_trip(&map, "{'map':{'a':1}}").unwrap(), "{'a':1}");
    assert_eq!(round_trip(&map, "{'map':1}").unwrap(), "{'map':1}");
}

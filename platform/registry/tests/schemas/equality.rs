//! Which schemas are equal.

use kauri_schema::{
    Canonical,
    Format::{self, Avro, Json, Protobuf},
    Reference,
};

use crate::{assert_fails, record, schema};

/// `used` has the name and the text of each reference.
fn canonical(format: Format, text: &str, used: &[[&str; 2]]) -> Canonical {
    let reference = |name: &str| Reference { name: name.into(), subject: name.into(), version: 1 };
    let references = Vec::from_iter(used.iter().map(|[name, _]| reference(name)));
    let texts = Vec::from_iter(used.iter().map(|[_, text]| schema(format, text).text));
    let used = Vec::from_iter(references.iter().zip(texts.iter().map(String::as_str)));
    Canonical::new(&schema(format, text), &used).expect(text)
}

/// Each line has a schema, an equal one, and one that differs even when it is normalized.
fn check(format: Format, whole: impl Fn(&str) -> String, lines: &str) {
    for line in lines.trim().lines() {
        let forms = Vec::from_iter(line.split('|').map(|text| canonical(format, &whole(text.trim()), &[])));
        assert_eq!(forms[0], forms[1], "{line}");
        assert_ne!(forms[0].exact, forms[2].exact, "{line}");
        assert_ne!(forms[0].normalized, forms[2].normalized, "{line}");
    }
}

#[test]
fn avro_is_equal_in_any_spelling() {
    check(Avro, |it| record(&format!("{{'name':'a','type':{it}}}")).replace('R', "n.R"), "
        'string' | {'type':'string','doc':'dropped'} | {'type':'string','avro.java.string':'String'}
        'int' | 'int','order':'ascending','aliases':[],'doc':null | 'int','order':'ignore'
        'int','doc':'é','x':{'a':1,'b':2} | 'int','x':{'b':2.0,'a':1},'doc':'\\u00e9' | 'int','doc':'e','x':{'a':1,'b':2}
        ['null','int'] | [{'type':'null'},'int'] | ['int','null']
        'double','default':0 | 'double','default':0.0 | 'double'
        'float','default':0.1 | 'float','default':0.10000000149011612 | 'float','default':0.1000001
        'long','default':9007199254740993 | {'type':'long'},'default':9007199254740993 | 'long','default':9007199254740992
        ['int','double'],'default':1.0 | ['int','double'],'default':1e0 | ['int','double'],'default':1
        {'type':'bytes','scale':2} | {'scale':2,'type':'bytes'} | {'type':'bytes','scale':2.0}
        {'type':'fixed','name':'F','size':1} | {'type':'fixed','name':'n.F','namespace':'x','size':1} | {'type':'fixed','name':'F','namespace':'','size':1}
        {'type':'enum','name':'E','symbols':['A','B'],'aliases':['X','Y']} | {'type':'enum','name':'E','symbols':['A','B'],'aliases':['n.Y','X']} | {'type':'enum','name':'E','symbols':['B','A'],'aliases':['X','Y']}");
}

#[test]
fn a_json_schema_is_equal_in_any_spelling() {
    check(
        Json,
        |it| format!("{{{it}}}"),
        "
        'title':'t','maximum':100 | 'maximum':1.0E+2,'title':'t' | 'maximum':100
        'const':100000000000000000000 | 'const':1e20 | 'const':100000000000000000001
        'items':[{},true] | 'items':false,'items':[{},true] | 'items':[true,{}]",
    );
}

#[test]
fn protobuf_is_equal_in_any_spelling_that_keeps_the_indexes() {
    check(Protobuf, |it| format!("package p; message M {{ {it} }}"), "
        oneof o { M a = 1; } int32 b = 2; | int32 b = 2 [json_name = 'b']; oneof o { .p.M a = 1; } | oneof o { M a = 1; int32 b = 2; }
        message A {} enum E { Z = 0; } message B {} | enum E { Z = 0; } message A {} message B {} | message B {} message A {} enum E { Z = 0; }
        map<bool, M> m = 1; message A {} | repeated MEntry m = 1; message MEntry { option map_entry = true; bool key = 1; M value = 2; } message A {} | message A {} map<bool, M> m = 1;
        reserved 3, 1, 2; | reserved 1 to 3; | reserved 1, 3;
        M a = 1 [(confluent.field_meta).tags = ['a', 'b']]; | M a = 1 [(.confluent.field_meta) = { tags: 'a' tags: 'b' }]; | M a = 1 [(confluent.field_meta).tags = ['a']];
        option (x).a = -1.50; option (x).b = ['é', 'cd']; | option (.x) = { b: ['é', 'c' 'd'], a: -1.5 }; | option (x).a = 1.5; option (x).b = ['é', 'cd'];
        M a = 1 [(x) = 1, (y) = Z]; M b = 2; | M a = 1 [(y) = Z, (x) = 0x1]; M b = 2; | M a = 1; M b = 2 [(x) = 1, (y) = Z];");
    check(
        Protobuf,
        |it| format!("syntax = 'proto2'; message M {{ {it} }}"),
        "
        enum E { A = 1; B = 2; } | enum E { A = 01; B = 2; } | enum E { B = 2; A = 1; }
        optional double a = 1 [default = 10]; | optional double a = 1 [default = 1e1]; | optional double a = 1;",
    );
}

#[test]
fn normalizing_sorts_fields_values_and_imports() {
    for [whole, one, other] in [
        ["message M { @ }", "map<bool, M> a = 1 [(x) = 1];", "map<bool, M> b = 2 [(x) = 2];"],
        ["enum E { Z = 0; @ }", "A = 1;", "B = 2;"],
        ["@", "import 'google/type/date.proto';", "import 'google/protobuf/any.proto';"],
    ] {
        let forms = [[one, other], [other, one]].map(|it| canonical(Protobuf, &whole.replace('@', &it.concat()), &[]));
        assert_ne!(forms[0].exact, forms[1].exact);
        assert_eq!(forms[0].normalized, forms[1].normalized);
    }
}

#[test]
fn references_count_by_what_is_used_of_them() {
    let fixed = "{'type':'fixed','name':'F','size':1}";
    for (format, text, used, unused) in [
        (Avro, "['F']", fixed, &*record("")),
        (Json, "{'$ref':'./F#'}", "{'const':1}", "{}"),
        (Protobuf, "import 'F';", "message F { bool a = 1; }", "message R {}"),
    ] {
        let form = canonical(format, text, &[["F", used]]);
        assert_eq!(form, canonical(format, text, &[["R", unused], ["F", used]]));
        assert_ne!(form.normalized, canonical(format, text, &[["F", &used.replace('1', "2")]]).normalized);
    }
    assert_eq!(canonical(Avro, "['F']", &[["F", fixed]]), canonical(Avro, &format!("[{fixed}]"), &[]));

    let text = "import 'google/type/decimal.proto'; message M { google.type.Decimal a = 1; }";
    let file = "package google.type; option java_package = 'g'; message Decimal { string value = 1; }";
    let with = |file: &str| canonical(Protobuf, text, &[["google/type/decimal.proto", file]]);
    assert_eq!(canonical(Protobuf, text, &[]), with(file));
    assert_ne!(with(file).normalized, with(&file.replace("string", "bytes")).normalized);
}

#[test]
fn a_long_namespace_is_not_copied_without_a_bound() {
    let text = record(&format!("{{'name':'a','type':[{}'A']}}", "'A',".repeat(50_000)));
    let text = text.replace('R', &format!("{}.R", "n".repeat(200_000)));
    assert_fails(Canonical::new(&schema(Avro, &text), &[]), "full names");
}

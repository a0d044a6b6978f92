use kauri_registry::in_memory;
use kauri_schema::Format::{self, Avro, Json, Protobuf};
use serde_json::{Value, json};

use crate::{block_on, record, register};

/// Each line has an old schema, a new one that reads it, a new one that does not, and words of the refusal.
fn check(format: Format, whole: impl Fn(&str) -> String, lines: &str) {
    for line in lines.trim().lines() {
        let [old, good, bad, rule] = Vec::from_iter(line.split('|').map(str::trim))[..] else { panic!("{line}") };
        let registry = in_memory();
        let add = |text| register(&registry, "s", format, &whole(text));
        assert_eq!(add(old), Ok(1), "{line}");
        let refused = add(bad).expect_err(line);
        assert!(refused.status() == Some(409) && refused.to_string().contains(rule), "{line}\n{refused}");
        assert_eq!(add(good), Ok(2), "{line}");
    }
}

#[test]
fn avro_follows_schema_resolution_and_keeps_scales_and_units() {
    check(Avro, record, "
        | {'name':'a','type':'int','default':1} | {'name':'a','type':'int'} | field `a` of R: the writer lacks it
        | {'name':'a','type':['null','int'],'default':null} | {'name':'a','type':{'type':'fixed','name':'F','size':1},'default':''} | needs a default of its type
        {'name':'a','type':'int'} | {'name':'b','type':'int','aliases':['a']} | {'name':'b','type':'int'} | field `b`
        {'name':'a','type':['null','R']} | {'name':'a','type':['R','null']} | {'name':'a','type':['null','int']} | union lacks record R");
    check(Avro, |it| record(&format!("{{'name':'a','type':{it}}}")), "
        'long' | 'double' | 'int' | field `a` of R: long cannot be read as int
        'string' | 'bytes' | 'long' | string cannot be read
        'string' | 'bytes' | {'type':'bytes','logicalType':'decimal','precision':4} | bytes of a decimal
        ['null','int'] | ['string','null','long'] | 'int' | null cannot be read
        {'type':'array','items':'int'} | {'type':'array','items':'long'} | {'type':'map','values':'int'} | array cannot be read as map
        {'type':'enum','name':'E','symbols':['A','B']} | {'type':'enum','name':'E','symbols':['A'],'default':'A'} | {'type':'enum','name':'E','symbols':['A']} | lacks the symbol B
        {'type':'fixed','name':'F','size':2} | {'type':'fixed','name':'my-app.F','size':2} | {'type':'fixed','name':'F','size':3} | of 3 bytes
        {'type':'fixed','name':'F','size':2} | {'type':'fixed','name':'G','size':2,'aliases':['F']} | {'type':'fixed','name':'G','size':2} | as fixed G
        {'type':'bytes','logicalType':'decimal','precision':4} | {'type':'bytes','logicalType':'decimal','precision':9} | {'type':'bytes','logicalType':'decimal','precision':9,'scale':2} | the scale 2
        {'type':'long','logicalType':'timestamp-millis'} | 'long' | {'type':'long','connect.name':'io.debezium.time.MicroTimestamp'} | as microseconds");
}

#[test]
fn protobuf_keeps_what_readers_depend_on() {
    check(
        Protobuf,
        str::to_owned,
        "
        package a; message M {} | package a; message M {} message N {} | package b; message M {} | package
        message M { message N {} } | message O {} message M { message N {} } | message M {} | lacks the message M.N",
    );
    check(Protobuf, |it| format!("message M {{ {it} }} message N {{}}"), "
        int32 a = 1; | int64 b = 1; | sint32 a = 1; | field `M.a` = 1: int32 cannot be read as sint32
        N a = 1; | repeated N a = 1; | M a = 1; | N cannot be read as M
        map<string, int32> a = 1; | map<string, int64> b = 1; | map<string, float> a = 1; | as float
        int32 a = 1; | optional int32 a = 1; | repeated int32 a = 1; | repeated in only one
        oneof o { int32 a = 1; int32 b = 2; } int32 c = 3; | oneof p { int32 a = 1; int32 b = 2; } | oneof o { int32 a = 1; } | in a oneof
        oneof o { int32 a = 1; } int32 b = 2; | oneof o { int32 a = 1; int32 c = 3; } | oneof o { int32 a = 1; int32 b = 2; } | can set both
        int32 a = 1; int32 b = 2; | oneof o { int32 a = 1; } int32 b = 2; | oneof o { int32 a = 1; int32 b = 2; } | can set both");
    check(Protobuf, |it| format!("syntax = 'proto2'; message M {{ {it} }}"), "
        | optional int32 a = 1; | required int32 a = 1; | required, and the writer lacks it
        required int32 a = 1; optional int32 b = 2; | required int32 a = 1; | optional int32 b = 2; | required, and the reader lacks it
        optional int32 a = 1; | optional int64 a = 1; | required int32 a = 1; | required in only one");
}

#[test]
fn a_json_schema_must_accept_all_documents_of_the_last() {
    check(Json, |it| format!("{{{it}}}"), "
        'type':'integer' | 'type':['number','null'] | 'type':'string' | the type integer
        'enum':[1,2] | 'enum':[3,2,1] | 'const':1 | `const` lacks 2
        'minimum':1 | 'exclusiveMinimum':0 | 'exclusiveMinimum':1 | `exclusiveMinimum`
        'maxLength':5 | 'maxLength':6 | 'maxLength':4 | `maxLength`
        'multipleOf':4 | 'multipleOf':2 | 'multipleOf':8 | `multipleOf`
        'pattern':'a' | 'pattern':'a','title':'t' | 'pattern':'b' | `pattern`
        'required':['a'] | | 'required':['a','b'] | at #/b: only the reader requires it
        | 'properties':{'a':{}} | 'properties':{'a':{'type':'string'}} | the writer's object is open
        'properties':{'a':{}},'additionalProperties':false | 'properties':{'b':{'type':'null'}} | 'additionalProperties':false | at #/a: the reader allows nothing
        'items':{'type':'integer'} | 'items':[{'type':'number'}] | 'items':[{}],'additionalItems':false | at #/1
        'type':['null','string'] | 'oneOf':[{'type':'null'},{'type':'string'}] | 'oneOf':[{},{'type':'string'}] | several parts
        'anyOf':[{'type':'null'},{'const':1}] | 'anyOf':[{'type':'integer'},{'type':'null'}] | 'anyOf':[{'type':'null'}] | no part
        'allOf':[{'minimum':1},{'maximum':2}] | 'maximum':2 | 'allOf':[{'maximum':1}] | `maximum`
        'not':{'const':1} | | 'not':{'const':2} | `not`
        'maximum':1,'items':{'$ref':'#'} | 'maximum':2,'items':{'$ref':'#'} | 'items':{'items':{'maximum':0}} | at #/0/0");
}

#[test]
fn a_json_schema_takes_everyday_changes() {
    // `<a>` is the property a with a string, and `!` closes an object.
    let whole = |text: &str| {
        let text =
            text.replace('<', "'").replace('>', "':{'type':'string'}").replace('!', "'additionalProperties':false");
        format!("{{'$schema':'https://json-schema.org/draft/2020-12/schema',{text}}}")
    };
    check(Json, whole, "
        'oneOf':[{'properties':{<a>},'required':['a']}] | 'oneOf':[{'properties':{<a>},'required':['a']},{'properties':{<b>},'required':['b']}] | 'oneOf':[{'properties':{<b>},'required':['b']}] | only the reader requires
        'oneOf':[{'properties':{<a>},!},{'properties':{<b>},!}] | 'oneOf':[{'properties':{<a>,<c>},!},{'properties':{<b>},!}] | 'oneOf':[{'properties':{<a>},!},{'properties':{<a>,<b>},!}] | several parts
        'properties':{<a>},'unevaluatedProperties':false | 'properties':{<a>,<b>},'unevaluatedProperties':false | 'unevaluatedProperties':false | at #/a
        'allOf':[{'properties':{<a>}}],'unevaluatedProperties':false | 'allOf':[{'properties':{<a>,<b>}}],'unevaluatedProperties':false | 'properties':{<b>},'unevaluatedProperties':false | at #/a
        'anyOf':[{'properties':{'a':{}}}],'unevaluatedProperties':false | 'title':'' | 'properties':{<a>} | at #/a
        ! | 'properties':{'a':{'default':1}},'required':['a'] | 'properties':{'a':{}},'required':['a'] | no default
        'patternProperties':{<^x>},! | 'properties':{'a':{'type':'null'}} | 'properties':{'xa':{'type':'null'}} | at #/xa
        'properties':{<xa>},! | 'patternProperties':{<^x>},! | 'patternProperties':{<^y>},! | at #/xa
        'dependentRequired':{'a':['b','c']} | 'dependentRequired':{'a':['c']} | 'dependentRequired':{'b':['c']} | `dependentRequired`
        'not':{'enum':[1,2]} | 'not':{'const':1} | 'not':{'enum':[1,2,3]} | `not`");
}

#[test]
fn a_level_names_the_direction_and_the_versions() {
    // It is compared with a version that has no field, after one with `long`.
    let candidates = ["'int','default':0", "'double','default':0", "'long'"];
    for (level, expected) in [
        ("NONE", [true, true, true]),
        ("BACKWARD", [true, true, false]),
        ("BACKWARD_TRANSITIVE", [false, true, false]),
        ("FORWARD", [true, true, true]),
        ("FORWARD_TRANSITIVE", [true, false, true]),
        ("FULL", [true, true, false]),
        ("FULL_TRANSITIVE", [false, false, false]),
    ] {
        let is_taken = |candidate| {
            let registry = in_memory();
            let add = |fields: &str| register(&registry, "s", Avro, &record(fields));
            add("{'name':'a','type':'long','default':0}").and(add("")).unwrap();
            block_on(registry.request::<Value>("PUT", "/config", Some(&json!({"compatibility": level})))).unwrap();
            add(&format!("{{'name':'a','type':{candidate}}}")).is_ok()
        };
        assert_eq!(candidates.map(is_taken), expected, "{level}");
    }
}

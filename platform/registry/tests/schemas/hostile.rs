//! Small inputs that would take much memory, stack or time. A test has the stack of the console's thread.

use kauri_registry::in_memory;
use kauri_schema::Format::{self, Avro, Json, Protobuf};
use prost::encoding::encode_varint;

use crate::{assert_fails, decode, encode, record, register};

fn nested(open: &str, inner: &str, close: &str, depth: usize) -> String {
    [&open.repeat(depth), inner, &close.repeat(depth)].concat()
}

fn list(count: usize, item: impl Fn(usize, usize) -> String) -> String {
    Vec::from_iter((0..count).map(|at| item(at, at + 1))).join(",")
}

/// Records of which each has the one before it twice.
fn doubling(default: &str) -> String {
    let field = |name, at| format!("{{'name':'{name}','type':'T{at}'{default}}}");
    let level = |at, next| record(&[field("a", at), field("b", at)].join(",")).replace('R', &format!("T{next}"));
    format!("[{},{}]", record("").replace('R', "T0"), list(30, level))
}

/// Definitions of which each is `body`, where `@` refers to the next.
fn chain(count: usize, body: &str, last: &str) -> String {
    let all =
        list(count, |at, next| format!("'{at}':{}", body.replace('@', &format!("{{'$ref':'#/definitions/{next}'}}"))));
    format!("{{'$ref':'#/definitions/0','definitions':{{{all},'{count}':{last}}}}}")
}

fn read(format: Format, text: &str, payload: &[u8]) -> Result<String, kauri_schema::Error> {
    let registry = in_memory();
    register(&registry, "s", format, text).unwrap();
    decode(&registry, &[&[0, 0, 0, 0, 1], payload].concat())
}

#[test]
fn schemas_beyond_the_limits_are_refused() {
    let options = "import 'google/protobuf/descriptor.proto'; message M { M m = 1; } extend google.protobuf.FileOptions { M m = 1000; }";
    let constants = nested("{'const':", &format!("'{}'", "x".repeat(100_000)), "}", 50);
    let into_constants = list(50, |_, depth| format!("{{'$ref':'#{}'}}", "/const".repeat(depth)));
    for (format, text, expected) in [
        (Avro, nested("{'type':'array','items':", "'int'", "}", 65), "nested"),
        (Avro, doubling(",'default':{}"), "defaults expand"),
        (Avro, record("").replace('R', &"n".repeat(600)), "name has more"),
        (Json, nested("[", "", "]", 100_000), "recursion limit"),
        (Json, "{'allOf':[{'$ref':'#'}]}".to_owned(), "cycle"),
        (Json, format!("{{'const':[{}]}}", list(50_000, |_, _| "{'a':0}".to_owned())), "braces"),
        (Json, format!("{{'const':{constants},'allOf':[{into_constants}]}}"), "overlap"),
        (Protobuf, "message M { option map_entry = true; }".to_owned(), "no valid entry"),
        (Json, chain(5000, "@", "{}"), "nested"),
        (Json, chain(20, "{'allOf':[@,@]}", "{}"), "subschemas apply"),
        (Json, "{'$ref':'file:///etc/passwd'}".to_owned(), "nothing is fetched"),
        (Protobuf, "import 'Cargo.toml';".to_owned(), "not among its references"),
        (Protobuf, format!("{options} option (m) = {};", nested("{ /* } */ m ", "{}", "}", 20_000)), "nested"),
        (Protobuf, format!("{options} option (m){} = {{}};", ".m".repeat(20_000)), "too long"),
        (Protobuf, format!("option ({}) = [{}];", "n".repeat(100_000), "1,".repeat(100_000)), "too long"),
        (Protobuf, format!("package {};", "p".repeat(600)), "full name"),
    ] {
        assert_fails(register(&in_memory(), "s", format, &text), expected);
    }
    register(&in_memory(), "s", Protobuf, &format!("{options} option (m) = {};", nested("{ m ", "{}", "}", 62)))
        .unwrap();
}

#[test]
fn schemas_at_the_limits_work() {
    let lists = nested("[", "", "]", 60);
    let aliases = list(20_000, |at, _| format!("'a{at}'"));
    for (format, text, json) in [
        (Avro, nested("{'type':'array','items':", "'int'", "}", 64), &*lists),
        (Avro, format!("{{'type':'enum','name':'E','aliases':[{aliases}],'symbols':[{aliases}]}}"), "'a7'"),
        (Json, nested("{'items':", "{}", "}", 64), &lists),
        (Json, chain(5000, "{'items':@}", "{}"), &lists),
        (Json, chain(30, &nested("{'items':", "@", "}", 60), "{}"), &lists),
        (Json, chain(3, "{'allOf':[@]}", "{'items':{'$ref':'#/definitions/0'}}"), &lists),
        (Json, "{'allOf':[{'items':{'$ref':'#'}},{'items':{'$ref':'#'}}]}".to_owned(), &lists),
        (Protobuf, nested("message M { M m = 1; ", "", "}", 30), &nested("{'m':", "null", "}", 63)),
    ] {
        let registry = in_memory();
        let bytes = encode(&registry, register(&registry, "s", format, &text).unwrap(), json).unwrap();
        assert_eq!(decode(&registry, &bytes).unwrap(), json);
    }
}

#[test]
fn a_comparison_ends() {
    for (count, body, expected) in
        [(2000, "{'items':@}", "too deeply"), (30, "{'items':[@,@],'title':''}", "too complex")]
    {
        let registry = in_memory();
        register(&registry, "s", Json, &chain(count, body, "{'type':'integer'}")).unwrap();
        assert_fails(register(&registry, "s", Json, &chain(count, body, "{'type':'number'}")), expected);
    }
}

#[test]
fn records_that_expand_are_malformed() {
    assert_fails(read(Avro, "{'type':'array','items':'null'}", &[0xfe, 0xff, 0x0f].repeat(1000)), "allocate");
    assert_fails(read(Avro, &doubling(""), &[60]), "allocate");
    assert_fails(read(Avro, &record("{'name':'r','type':'R'}"), &[]), "nested");
    assert_fails(read(Avro, "{'type':'fixed','name':'F','size':9000000000000}", &[]), "allocate");
    assert_fails(read(Json, "{}", nested("[", "", "]", 100).as_bytes()), "nested");

    let message = "message M { repeated M m = 1; }";
    assert_fails(read(Protobuf, message, &[&[0], &[10, 0].repeat(100_000)[..]].concat()), "in memory");
    assert_fails(read(Protobuf, message, &[&[0], &[19; 100_000][..]].concat()), "nested");
    let deep = (0..1000).fold(Vec::new(), |inner, _| {
        let mut outer = vec![10];
        encode_varint(inner.len() as u64, &mut outer);
        [outer, inner].concat()
    });
    assert_fails(read(Protobuf, message, &[&[0], &deep[..]].concat()), "nested");
}

#[test]
fn an_any_is_unpacked_within_the_limits() {
    let field = |key, bytes: &[u8]| {
        let mut head = vec![key];
        encode_varint(bytes.len() as u64, &mut head);
        [&head[..], bytes].concat()
    };
    let read_packed = |bytes| {
        let pack = |inner: Vec<u8>, _| [field(10, b"/google.protobuf.Any"), field(18, &inner)].concat();
        let payload = [vec![0], field(10, &(0..1000).fold(vec![0; bytes], pack))].concat();
        read(Protobuf, "import 'google/protobuf/any.proto'; message M { google.protobuf.Any a = 1; }", &payload)
    };
    assert_eq!(read_packed(0).unwrap().matches("@type").count(), 62);
    assert_fails(read_packed(900_000), "in memory");
}

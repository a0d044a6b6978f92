//! Finds the code that defines a stored or peer encoding, and compares it with the list of its version.
//!
//! The code is found by what it does, so a new encoder needs no registration. [`PARTS`] lists only the exceptions.
//! Invariant: this never overwrites a list, so a changed encoding needs a new version or an edit that a reviewer sees.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use kauri_core::metadata::{dynamic_config, group_config, topic_config};

use super::{
    files::{File, root},
    items::{self, Item},
};

const LISTS: &str = "tests/formats/encodings";

/// Parts of paths, each with the names of items or of their types. `*` is every item.
type Selection = &'static [(&'static str, &'static str)];

/// Formats that share a version.
struct Part {
    name: &'static str,
    /// The file and the name of the constant.
    version: (&'static str, &'static str),
    /// The start of each path that is searched.
    sources: &'static [&'static str],
    /// Formats that consist of text or arithmetic, and so have none of the [`SIGNS`].
    named: Selection,
    /// Code with a sign whose bytes stay in one process, or belong to the protocol of another system.
    unstored: Selection,
}

const PARTS: [Part; 5] = [
    Part {
        name: "broker",
        version: ("core/base/src/ids.rs", "NEWEST"),
        sources: &[
            "core/base/src",
            "core/log/src",
            "core/machines/src",
            "core/protocol/src/acl.rs",
            "core/protocol/src/sasl/scram.rs",
            "core/protocol/src/topic.rs",
            "core/raft-proto/src",
            "core/replication/src",
            "core/src",
            "node/src/security/key.rs",
        ],
        named: &[
            ("base/src/io.rs", "Directory FileName SegmentFile"),
            ("base/src/ids.rs", "MachineKind"),
            ("segment/object.rs", "name"),
            ("metadata/tier.rs", "directory Claim"),
            ("metadata/tier_description.rs", "SUFFIX"),
            ("network/peer_messages.rs", "peer_messages"),
            ("protocol/src/acl.rs", "enumeration"),
            ("protocol/src/topic.rs", "*"),
            ("security/key.rs", "authority derive admin_password"),
            ("/format.rs", "*"),
            ("base/src/codec.rs", "Decoder"),
            ("peer/frame.rs", "Lane"),
            ("share_groups/sessions.rs", "MemberHash"),
            ("format/batch.rs", "filler"),
            ("format/discarded.rs", "checksum"),
            ("format/content.rs", "*"),
            ("sasl/scram.rs", "Hash"),
        ],
        unstored: &[
            ("base/src/coverage.rs", "*"),
            ("base/src/limits.rs", "FORMATION_DELAY GROUP_PROPOSED_BYTES_MAX"),
            ("base/src/rng.rs", "*"),
            ("base/src/testing/", "*"),
            ("compacted/spill.rs", "*"),
            ("group/subscription.rs", "*"),
            ("partition/validate.rs", "*"),
            ("sasl/scram.rs", "*"),
            ("core/src/api/", "*"),
            ("core/src/broker.rs", "new"),
            ("core/src/session/", "*"),
            ("core/src/status/", "*"),
            ("replicas/proposals.rs", "put_last"),
            ("requests/security/throttles.rs", "*"),
            ("transfer/receive.rs", "follower_for_move"),
        ],
    },
    Part {
        name: "backup",
        version: ("platform/mirror/src/backup/format.rs", "VERSION"),
        sources: &["platform/mirror/src", "client/src/admin/security.rs"],
        named: &[("backup/format.rs", "*"), ("backup/names.rs", "*")],
        unstored: &[
            ("admin/security.rs", "encode decode"),
            ("backup/barrier.rs", "*"),
            ("src/mirror/", "*"),
            ("src/source/", "*"),
        ],
    },
    Part {
        name: "connect",
        version: ("platform/connect/src/worker/table.rs", "FORMAT"),
        sources: &["platform/connect/src", "client/src/format_header.rs", "client/src/producer/partitioner.rs"],
        named: &[
            ("worker/plan.rs", "config_key target_key restart_key TaskId"),
            ("worker/mod.rs", "topic fence"),
            ("worker/sink/mod.rs", "group_of"),
            ("sink/barrier.rs", "row_key"),
            ("worker/keys.rs", "Fit load"),
            ("sink/starts.rs", "get"),
            ("worker/histories.rs", "committed origin_of"),
            ("capture/tables.rs", "key_hash names_hash"),
            ("elasticsearch/mod.rs", "action"),
            ("elasticsearch/receipt.rs", "read write"),
            ("connector/sink.rs", "order"),
            ("postgres/traces.rs", "into_lists FLAG_BITS"),
            ("capture/suspicions.rs", "Forms form"),
            ("connector/http.rs", "post"),
            ("file/files.rs", "FilePosition log_of"),
            ("connector/web.rs", "name_of"),
            ("data/mod.rs", "header"),
            ("mysql/gtid.rs", "fmt"),
            ("sink/positions.rs", "POSITIONS COLUMNS KIND ACCEPTED_FOR key"),
            ("producer/partitioner.rs", "partition_of_key"),
        ],
        unstored: &[
            ("database/verify/", "*"),
            ("mysql/binlog.rs", "*"),
            ("mysql/types.rs", "*"),
            ("postgres/pgoutput.rs", "*"),
            ("postgres/replication.rs", "*"),
            ("sink/parameter.rs", "*"),
            ("s3/parquet.rs", "*"),
            ("src/rest/", "*"),
            ("sink/writes.rs", "decode decode_one"),
        ],
    },
    Part {
        name: "streams",
        version: ("platform/streams/src/task/progress.rs", "FORMAT"),
        sources: &["platform/streams/src", "client/src/format_header.rs", "client/src/producer/partitioner.rs"],
        named: &[
            ("task/position.rs", "*"),
            ("task/progress.rs", "OffsetMetadata Mark Newest"),
            ("operator/window.rs", "list_key"),
            ("operator/stored.rs", "keep_history"),
            ("store/partition.rs", "checked_key checkpoint_key entry_key"),
            ("task/mod.rs", "commits"),
            ("task/source.rs", "words"),
            ("task/watermarks.rs", "cursors words"),
            ("task/writers.rs", "*"),
            ("operator/join.rs", "JoinFormat"),
            ("operator/mod.rs", "label"),
            ("operator/foreign_key.rs", "newest_results take_foreign_change"),
            ("task/partitioners.rs", "*"),
            ("topology/graph.rs", "Sides changelog repartition_topic topology_topic"),
            ("producer/partitioner.rs", "partition_of_key"),
        ],
        unstored: &[
            ("src/metrics.rs", "*"),
            ("store/disk.rs", "get BLOCK_CACHE_BYTES MEMTABLE_BYTES"),
            ("store/overlay.rs", "commit first get page"),
            ("store/short.rs", "*"),
            ("task/mod.rs", "run run_branches"),
            ("test_driver/", "*"),
        ],
    },
    Part {
        name: "registry",
        version: ("platform/registry/src/instance.rs", "FORMAT"),
        sources: &[
            "platform/registry/src",
            "client/src/format_header.rs",
            "platform/schema/src/schema.rs",
            "platform/schema/src/protobuf/print.rs",
        ],
        // The stored digest of a Protobuf schema is that of its printed text.
        named: &[("registry/src/lib.rs", "TOPIC"), ("protobuf/print.rs", "*")],
        unstored: &[
            ("api/body.rs", "*"),
            ("api/mod.rs", "*"),
            ("api/reads.rs", "*"),
            ("src/logins.rs", "*"),
            ("src/refusal.rs", "*"),
            ("src/server.rs", "*"),
        ],
    },
];

/// Code with one of these turns values into bytes or hashes, or back. Tokens are separated by spaces, and signs by `|`.
const SIGNS: &str = " put_| try_get_|_le (|_be_bytes |_le_bytes | split_i64 | Decoder | to_bytes | from_bytes |_versioned \
    | encode_list |encode ( out )|encode ( & mut out )|[ VERSION |const FORMAT| MachineKind = | record ! | prost \
    |Serialize | SipHasher| Sha256 : |codec : : hash | wrapping_mul |fn encode|fn decode |fn decode_\
    |Enumeration | : u8 = |= rpc : ";

/// An item, after the path of its file.
type Place<'a> = (&'a str, &'a Item);

/// The indexes of the selected items.
fn select(all: &[Place<'_>], selection: Selection) -> BTreeSet<usize> {
    let mut selected = BTreeSet::new();
    for (file, name) in selection.iter().flat_map(|(file, names)| names.split(' ').map(move |name| (file, name))) {
        let is_named = |(path, item): Place<'_>| ["*", &item.owner, &item.name].contains(&name) && path.contains(file);
        let found = Vec::from_iter((0..all.len()).filter(|at| is_named(all[*at])));
        assert!(!found.is_empty(), "{file} has no {name}; correct PARTS in {}", file!());
        selected.extend(found);
    }
    selected
}

/// Whether the token `at` of an item, which is the name of `other`, makes that a part of the same encoding.
fn depends_on((path, item): Place<'_>, at: usize, (other_path, other): Place<'_>, is_unique: bool) -> bool {
    let before = item.tokens[..at].iter().rfind(|it| *it != ":" && *it != ".").map_or("", |it| it);
    let (is_local, next) = (other_path == path, item.tokens.get(at + 1).map_or("", |it| it));
    let is_meant = match &*other.owner {
        "" => (is_local || is_unique) && item.tokens[at.saturating_sub(1)] != ".",
        owner => owner == before || is_local && before.eq_ignore_ascii_case("self"),
    };
    let has = |token| other.tokens.iter().any(|it| it == token);
    match other.kind {
        "const" => is_meant && other.name != "_" && !has("Duration"),
        "type" => is_meant && !has("Result"),
        // The types of its fields select their decoders, and its discriminants may be stored.
        "struct" | "enum" => {
            let is_built = item.tokens[at] == "Self" || next == "{";
            is_meant
                && (is_built && (item.name.starts_with("decode") || item.kind == "!")
                    || other.kind == "enum" && has("="))
        }
        // The check of a record, or a call. Other methods than those of codecs lead into all logic of their type.
        "fn" if item.owner == "record" => is_meant && before == "Self",
        "fn" => is_meant && is_local && next == "(" && (other.owner.is_empty() || item.name.contains("code")),
        "!" => is_local && item.kind == "macro_rules",
        _ => false,
    }
}

/// One line for each item that is part of an encoding: its file, its name, and a hash of its tokens.
fn lines(files: &[(String, Vec<Item>)], named: Selection, unstored: Selection) -> BTreeSet<String> {
    let all = Vec::from_iter(files.iter().flat_map(|(path, items)| items.iter().map(move |item| (&**path, item))));
    let (signs, unstored) = (Vec::from_iter(SIGNS.split('|')), select(&all, unstored));
    let (mut open, mut by_name) = (select(&all, named), BTreeMap::<&str, Vec<usize>>::new());
    for (at, (_, item)) in all.iter().enumerate().filter(|(at, _)| !unstored.contains(at)) {
        let text = item.tokens.join(" ");
        open.extend((item.owner == "record" || signs.iter().any(|sign| text.contains(sign))).then_some(at));
        by_name.entry(&item.name).or_default().push(at);
    }
    let mut found = BTreeSet::new();
    while let Some(next) = open.pop_first() {
        found.insert(next);
        for (at, token) in all[next].1.tokens.iter().enumerate() {
            let name = if token == "Self" { &all[next].1.owner } else { token };
            let Some(others) = by_name.get(&**name) else { continue };
            let is_unique = others.iter().filter(|other| all[**other].1.kind != "fn").count() == 1;
            let new = others.iter().filter(|other| !found.contains(*other));
            open.extend(new.filter(|other| depends_on(all[next], at, all[**other], is_unique)));
        }
    }
    let line = |at: usize| {
        let (path, Item { owner, name, tokens, .. }) = all[at];
        let owner = if owner.is_empty() || owner == "record" { String::new() } else { format!("{owner}::") };
        format!("{path} {owner}{name} {:08x}", crc32c::crc32c(tokens.join(" ").as_bytes()))
    };
    found.into_iter().map(line).collect()
}

/// A node cannot decode metadata with a key that it does not know.
fn configuration_keys() -> impl Iterator<Item = String> {
    let topics = topic_config::TABLE.iter().map(|key| format!("topic key {} {:?}", key.name, key.kind));
    let groups = group_config::TABLE.iter().map(|key| format!("group key {} {:?}", key.own.name, key.own.kind));
    topics.chain(groups).chain(dynamic_config::TABLE.iter().map(|key| format!("broker key {}", key.name)))
}

/// The number in a constant, or in the one that it names.
fn number(items: &[Item], name: &str) -> Option<u32> {
    let constant = items.iter().find(|item| item.kind == "const" && item.name == name)?;
    let mut value = constant.tokens.iter().skip_while(|token| *token != "=");
    value.find_map(|token| token.trim_matches('"').parse().ok().or_else(|| number(items, token)))
}

/// The differences between the sources and the lists. With `RECORD_ENCODINGS` set, it writes the missing lists.
pub(super) fn changes(files: &[File]) -> Vec<String> {
    let mut changes = Vec::new();
    for Part { name, version: (file, constant), sources, named, unstored } in PARTS {
        let files = files.iter().filter(|it| !it.is_test() && it.is_below_any(sources));
        let files = Vec::from_iter(files.map(|it| (it.path.display().to_string(), items::parse(&it.text))));
        let version = files.iter().find(|(path, _)| path == file).and_then(|(_, items)| number(items, constant));
        let list = format!("{LISTS}/{name}-{}.txt", version.unwrap_or_else(|| panic!("{file} has no {constant}")));
        let (path, mut now) = (root().join(&list), lines(&files, named, unstored));
        now.extend(configuration_keys().filter(|_| name == "broker"));
        if !path.exists() && std::env::var_os("RECORD_ENCODINGS").is_some() {
            fs::write(&path, String::from_iter(now.iter().flat_map(|line| [line, "\n"]))).expect("a list is writable");
        }
        let Ok(recorded) = fs::read_to_string(path) else {
            changes.push(format!("{list} is missing: run this test with RECORD_ENCODINGS=1"));
            continue;
        };
        let recorded = BTreeSet::from_iter(recorded.lines().map(str::to_owned));
        changes.extend((recorded != now).then(|| format!("{list}, whose version is {constant} in {file}:")));
        let sign = |line| if now.contains(line) { '+' } else { '-' };
        changes.extend(recorded.symmetric_difference(&now).map(|line| format!("{} {line}", sign(line))));
    }
    changes
}

#[test]
fn changes_of_bytes_are_noticed_and_changes_of_comments_and_logic_are_not() {
    const SOURCE: &str = r#"
        record! {
            /// Half open.
            #[derive(Clone)]
            pub struct Span where Self::check { start: u64, end: Offset }
            enum Command { Stop = STOP, }
        }
        type Offset = i64;
        const STOP: u8 = 1;
        enum Lane { Bulk = 2 }
        #[derive(Serialize)]
        struct Row { #[serde(rename = "type")] kind: u8 }
        impl Span {
            fn check(&self) -> Result<(), &str> { if self.start < 9 { Ok(()) } else { Err("a late start") } }
            fn len(&self) -> u64 { self.end - self.start }
            fn write(&self, out: &mut Vec<u8>) { out.put_u8(flags(Lane::Bulk)); }
        }
        struct Image { count: u32 }
        impl Image { fn decode(from: &mut Decoder) -> Self { Self { count: from.read() } } }
        fn flags(lane: Lane) -> u8 { (lane as u8) << 4 }
    "#;
    let list = |source: &str| lines(&[(String::new(), items::parse(source))], &[], &[]);
    for (old, new, is_noticed) in [
        ("start: u64, end", "end: u64, start", true),
        ("= STOP,", "= STOP, Go = 2,", true),
        ("= i64", "= i32", true),
        ("count: u32", "count: u64", true),
        ("u8 = 1", "u8 = 3", true),
        ("Bulk = 2", "Bulk = 3", true),
        (r#""type""#, r#""class""#, true),
        ("< 9", "< 10", true),
        ("put_u8", "put_u16", true),
        ("<< 4", "<< 5", true),
        ("type Offset", "fn key(it: u32) -> [u8; 4] { it.to_be_bytes() } type Offset", true),
        ("Half open", "Without its end", false),
        ("(Clone)", "(Clone, Copy)", false),
        ("pub struct", "pub(crate) struct", false),
        ("end: Offset }", "end: Offset,\n}", false),
        ("a late start", "the start", false),
        ("self.end - self.start", "0", false),
    ] {
        assert!(SOURCE.contains(old), "{old}");
        assert_eq!(list(&SOURCE.replace(old, new)) != list(SOURCE), is_noticed, "{old} to {new}");
    }
}

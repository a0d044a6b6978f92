//! The extreme requests of an API, and the small ones that follow them. Both derive from its schema.

use std::sync::LazyLock;

use bytes::{BufMut, Bytes};
use kauri_protocol::{
    api::ApiKey,
    records::{BatchBuilder, BatchHeader, CHECKSUM_START, Compression, HEADER_BYTES, Producer},
    schema::Type,
};

use super::{
    node::TIME,
    ordinary::{BUILDERS, GROUPS, TOPIC},
    request::{Change, Request, Site, Value},
};

/// The elements of a long array. A request with the longer one is often refused as a whole.
const COUNTS: [i64; 2] = [1000, 30_000];
/// The requests of a flood.
const FLOOD: i64 = 300;
/// The elements of a small request that repeats itself.
const REPEATS: i64 = 50;
/// What the compressed batches expand to.
pub(super) const DECOMPRESSED_BYTES: usize = 1 << 20;

/// The limits of a topic's name, of most other names, and of any string.
const LENGTHS: [usize; 3] = [249, 1024, 32_767];

type Payloads = LazyLock<Vec<(&'static str, Bytes)>>;

static PATTERNS: Payloads = LazyLock::new(|| {
    vec![
        ("any name", ".*".into()),
        ("many parentheses", format!("(?:{}){{0}}()a{{980}}", "()".repeat(2000)).into()),
        ("many alternatives", "a|".repeat(16_000).into()),
        ("nested repetitions", "((a?){1000}){1000}".into()),
    ]
});

static BATCHES: Payloads = LazyLock::new(|| {
    let spaced = |step: i64, last_offset_delta| {
        let one = batch(Compression::None, 1, b"", 0);
        let at = |index| {
            let mut header =
                BatchHeader { base_offset: index * step, last_offset_delta, ..BatchHeader::parse(&one).unwrap() };
            header.checksum =
                crc32c::crc32c_append(crc32c::crc32c(&header.encode()[CHECKSUM_START..]), &one[HEADER_BYTES..]);
            [&header.encode()[..], &one[HEADER_BYTES..]].concat()
        };
        (1..=FLOOD.min((1 << 44) / step)).flat_map(at).collect()
    };
    vec![
        ("a large record", batch(Compression::None, 1, &vec![0; 900_000], 0)),
        ("a compressed value", batch(Compression::Zstd, 1, &vec![0; DECOMPRESSED_BYTES], 0)),
        ("compressed headers", batch(Compression::Zstd, 1, b"", DECOMPRESSED_BYTES / 2)),
        ("compressed records", batch(Compression::Zstd, 2048, &[0; DECOMPRESSED_BYTES / 2048], 0)),
        ("many conditions", conditional_batch(1 << 16, b"", b"*")),
        ("a condition on a compressed value", conditional_batch(1, &vec![0; DECOMPRESSED_BYTES], b"0:0")),
        ("long malformed conditions", conditional_batch(1024, b"", &[b'9'; 3000])),
        ("batches far apart", spaced(1 << 42, 0)),
        ("many gaps", spaced(1 << 32, 0)),
        ("sparse batches", spaced(1 << 31, i32::MAX - 1)),
    ]
});

/// The node reads these in the bytes of classic members.
static CLAIMS: Payloads = LazyLock::new(|| {
    vec![
        ("many topics", subscription(COUNTS[1], 0)),
        ("many owned partitions", subscription(1, COUNTS[1])),
        ("many assigned topics", assignment(COUNTS[1], 1)),
        ("many assigned partitions", assignment(1, COUNTS[1])),
    ]
});

/// Requests with one extreme field.
pub(super) fn simple(api: ApiKey) -> Vec<Request> {
    let mut all = Vec::new();
    for (base, site) in sites(api) {
        let numbers: &[i64] = match site.type_ {
            Type::Int8 => &[-1, 1, 2, 4],
            Type::Int16 | Type::Uint16 => &[-2, i16::MAX as i64],
            Type::Int32 | Type::Uint32 => &[i32::MIN as i64, COUNTS[0], i32::MAX as i64],
            Type::Int64 | Type::Float64 => &[i64::MIN, -3, 1 << 45, i64::MAX],
            Type::Array { .. } => &COUNTS[1..],
            _ => &[],
        };
        all.extend(numbers.iter().map(|number| base.with_number(&site, *number)));
        let is_text = matches!(site.type_, Type::String { .. });
        all.extend(LENGTHS.into_iter().filter(|_| is_text).map(|length| long(&base, &site, length)));
        let payloads = match site.type_ {
            Type::String { .. } if site.path.contains("regex") || site.path.contains("pattern") => &PATTERNS,
            Type::Bytes { .. } if site.path.contains("records") => &BATCHES,
            Type::Bytes { .. } => &CLAIMS,
            _ => continue,
        };
        all.extend(payloads.iter().map(|(label, it)| base.with(&site, label, Change::Set(Value::Bytes(it.clone())))));
    }
    all
}

/// Floods of requests, and long arrays whose elements differ, have gaps, or meet a long name.
pub(super) fn combined(api: ApiKey) -> Vec<Request> {
    let mut all = Vec::new();
    for (base, site) in sites(api) {
        if matches!(site.type_, Type::String { .. }) {
            all.push(Request { copies: FLOOD, ..base.with(&site, "distinct in a flood", Change::Distinct) });
        }
        let Type::Array { .. } = site.type_ else { continue };
        let [few, many] = COUNTS.map(|count| base.with_number(&site, count));
        let (mut with_gaps, mut first) = (few.clone(), 0);
        for other in base.sites() {
            match (other.type_, other.path.starts_with(&format!("{}[]", site.path))) {
                (Type::String { .. } | Type::Int32, true) => all.push(many.with(&other, "distinct", Change::Distinct)),
                (Type::String { .. }, false) => all.push(long(&few, &other, LENGTHS[2])),
                (Type::Int64, true) => {
                    with_gaps = with_gaps.with(&other, "gaps", Change::Steps { first, step: 1 << 35 });
                    first += 1;
                }
                (Type::Bytes { nullable: true }, true) => with_gaps = null(with_gaps, &other),
                _ => {}
            }
        }
        all.extend((first > 0).then_some(with_gaps));
    }
    all
}

/// The sites of the newest version, and those that only the oldest has.
fn sites(api: ApiKey) -> Vec<(Request, Site)> {
    let newest = Request::ordinary(api);
    let oldest = Request { version: api.api().supported.min, ..newest.clone() };
    let mut sites: Vec<(Request, Site)> = Vec::new();
    for base in [newest, oldest] {
        for site in base.sites() {
            if sites.iter().all(|(_, known)| known.path != site.path) {
                sites.push((base.clone(), site));
            }
        }
    }
    sites
}

/// Small requests that touch much state, and replace as little of it as they can. A null array means "all" or
/// "unchanged".
pub(super) fn small(api: ApiKey) -> Vec<Request> {
    let (ordinary, sites) = (Request::ordinary(api), Request::ordinary(api).sites());
    let arrays = || sites.iter().filter(|site| matches!(site.type_, Type::Array { .. }));
    let least = arrays().filter(|site| site.is_nullable).fold(ordinary, null);
    let mut all = vec![least.clone()];
    for site in &sites {
        let set = |text: &&str| least.with(site, format!("{text:?}"), Change::Set((*text).into()));
        match site.type_ {
            Type::String { .. } if site.path == ".group_id" => all.extend(GROUPS.iter().map(set)),
            Type::String { .. } if site.is_nullable && !site.path.ends_with("_id") => {
                all.extend(["", "x"].iter().map(set));
            }
            Type::Array { .. } if !BUILDERS.contains(&api) => all.push(least.with_number(site, REPEATS)),
            _ => {}
        }
    }
    all
}

fn long(request: &Request, site: &Site, length: usize) -> Request {
    request.with(site, format!("{length} bytes"), Change::Set(Value::Bytes(vec![b'a'; length].into())))
}

fn null(request: Request, site: &Site) -> Request {
    request.with(site, "null", Change::Set(Value::Null))
}

pub(super) fn batch(compression: Compression, records: usize, value: &[u8], headers: usize) -> Bytes {
    let (mut builder, headers) = (BatchBuilder::new(compression), vec![(&[][..], None); headers]);
    (0..records).for_each(|_| _ = builder.append(TIME, Some(b"key"), Some(value), &headers).unwrap());
    builder.build(Producer::default()).unwrap()
}

fn conditional_batch(records: usize, value: &[u8], condition: &[u8]) -> Bytes {
    let mut builder = BatchBuilder::new(Compression::Zstd);
    for _ in 0..records {
        builder.append(TIME, Some(b"key"), Some(value), &[(b"kauri.if.key.unchanged", Some(condition))]).unwrap();
    }
    builder.build(Producer::default()).unwrap()
}

/// Kafka's `ConsumerProtocolSubscription` in version 1.
pub(super) fn subscription(topics: i64, owned: i64) -> Bytes {
    let mut out = vec![0, 1];
    put_topics(&mut out, topics, None);
    out.put_i32(-1);
    put_topics(&mut out, 1, Some(owned));
    out.into()
}

/// Kafka's `ConsumerProtocolAssignment`.
pub(super) fn assignment(topics: i64, partitions: i64) -> Bytes {
    let mut out = vec![0, 0];
    put_topics(&mut out, topics, Some(partitions));
    out.put_i32(-1);
    out.into()
}

fn put_topics(out: &mut Vec<u8>, count: i64, partitions: Option<i64>) {
    out.put_int(count, 4);
    for name in [TOPIC.to_owned()].into_iter().chain((1..count).map(|number| number.to_string())) {
        out.put_u16(name.len() as u16);
        out.put_slice(name.as_bytes());
        partitions.into_iter().chain(0..partitions.unwrap_or(0)).for_each(|number| out.put_int(number, 4));
    }
}

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use kauri_registry::in_memory;
use kauri_schema::{Avro, Call, Error, Format, Registry, Response, Transport};
use kauri_streams::{Record, Store, TestDriver, Topic, Topology};
use serde_json::Value;

use crate::{assert_fails, block_on, register};

const RAW: Topic<String, Vec<u8>> = Topic::new("in");
/// The number 7 with the first schema.
const SEVEN: [u8; 6] = [0, 0, 0, 0, 1, 14];

/// A registry behind a proxy, which responds with a page of its own while the flag is not set.
struct Proxy(Registry, Arc<AtomicBool>);

impl Transport for Proxy {
    fn call<'a>(&'a self, method: &'a str, path: &'a str, body: &'a str) -> Call<'a> {
        Box::pin(async {
            if !self.1.load(Relaxed) {
                return Ok(Response { status: 404, body: b"no backend".into() });
            }
            let json: Value = self.0.request(method, path, serde_json::from_str(body).ok().as_ref()).await?;
            Ok(Response { status: 200, body: json.to_string().into() })
        })
    }
}

#[test]
fn a_service_waits_for_the_registry_and_for_an_id() {
    let behind = in_memory();
    let is_up = Arc::new(AtomicBool::new(false));
    let registry = Registry::with(Proxy(behind.clone(), Arc::clone(&is_up)));
    let read = async |registry: Registry| Avro::<i64>::new(&registry).decode(&SEVEN).await;
    let impatient = registry.clone().retry_for(Duration::from_secs(60));
    let repair = async {
        assert!(matches!(read(impatient.clone().reject_unknown_ids()).await, Err(Error::Unavailable(_))));
        is_up.store(true, Relaxed);
        assert_eq!(read(impatient.clone()).await, Err(Error::UnknownId(1)));
        assert!(matches!(read(impatient.reject_unknown_ids()).await, Err(Error::Record(_))));
        behind.register("s", &crate::schema(Format::Avro, "'int'")).await.unwrap();
    };
    assert_eq!(block_on(async { tokio::join!(read(registry), repair).0 }), Ok(7));
}

#[test]
fn a_topology_skips_only_malformed_records() {
    let behind = in_memory();
    let is_up = Arc::new(AtomicBool::new(false));
    let registry = Registry::with(Proxy(behind.clone(), Arc::clone(&is_up)));
    let long = || Avro::<i64>::new(&registry).schema("\"long\"");
    let [input, output] = ["in", "out"].map(|name| Topic::<String, _>::new(name).values(long()));
    let mut test = TestDriver::new(|t| t.stream(input.or_skip()).to(output));
    test.send(RAW, "k", b"text".to_vec()).send(RAW, "k", SEVEN.to_vec());
    for reason in ["no backend", "no schema with the id 1"] {
        assert!(test.receive(output).is_empty() && test.metrics().retrying.unwrap().contains(reason));
        is_up.store(true, Relaxed);
    }
    register(&behind, "in-value", Format::Avro, "'int'").unwrap();
    assert_eq!((test.receive(output)[0].value, test.metrics().skipped), (7, 1));

    for (codec, expected) in [(long().schema("{"), "is not JSON"), (long().schema("\"int\""), "incompatible")] {
        let mut test = TestDriver::new(|t| {
            t.or_dead_letter("dead");
            t.stream(input.values(codec.clone()).or_skip()).to(output.values(codec));
        });
        assert_fails(test.try_send(RAW, Record::new("k".into(), SEVEN.into(), 0)), expected);
    }
}

#[test]
fn keys_whose_bytes_depend_on_a_schema_id_cannot_split_state() {
    let registry = in_memory();
    let keys = |text| Avro::<i64>::new(&registry).schema(text);
    let [a, b] = ["a", "b"].map(|name| Topic::<_, i64>::new(name).keys(keys("\"int\"")));
    let counts = Store::<i64, u64>::new("counts");
    let rows = Store::<i64, i64>::new("rows");
    for (text, expected) in [
        (Topology::describe(|t| _ = t.stream(a).join(t.table(b, rows), |a, b| a + b)), "repartition it"),
        (Topology::describe(|t| _ = t.stream(a).repartition_with(b, None)), "another codec"),
        (Topology::describe(|t| _ = t.stream(a).count(Store::<_, u64>::new("n").keys(keys("")))), "another codec"),
    ] {
        assert!(text.contains(expected), "{text}");
    }

    let wide = a.keys(keys("\"long\""));
    let mut test = TestDriver::new(|t| _ = t.stream(wide).count(counts)).partitions(2);
    (0..20).for_each(|key| test.try_send(a, Record::new(key, 0, 0)).unwrap());
    assert_fails(test.restart().try_send(wide, Record::new(0, 0, 0)), "another schema");
}

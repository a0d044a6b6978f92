//! Three instances of the schema registry race for the same subjects, under crashes, pauses and broker faults.
//!
//! No id may have two schemas, no acknowledged change may be lost or unknown to another instance, and of schemas that
//! exclude each other exactly one may win. This test must find the planted bugs whose names begin with `registry-`.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use kauri_client::Builder;
use kauri_schema::{Format, Schema, Version};
use kauri_sim_services::{Outside, Simulation};
use serde_json::{Value, json};
use tokio::time::sleep;

const INSTANCES: usize = 3;
const ROUNDS: usize = 40;
/// Every so many rounds begin with a race of two settings of one subject. Only the count of changes keeps both.
const SETTINGS_EVERY: usize = 4;

static WORLD: LazyLock<Outside<World>> = LazyLock::new(|| Outside::new(World::default()));

#[derive(Default)]
struct World {
    /// The round that all may begin, and the next one of each instance.
    round: usize,
    next: [usize; INSTANCES],
    /// Subject, schema and id.
    acknowledged: Vec<(String, Schema, i32)>,
    /// What each instance lists at the end.
    listed: BTreeMap<usize, Vec<Version>>,
    stale_reads: Vec<String>,
}

#[test]
fn instances_agree_and_lose_nothing() {
    Simulation::new()
        .service("registry", INSTANCES, async |instance| register(instance.index()).await)
        .service("starter", 1, async |_| start_rounds().await)
        .until(|_| WORLD.lock().listed.len() == INSTANCES)
        .seeds(0..2)
        .check(|_| check(&WORLD.lock()));
}

async fn start_rounds() -> Result<(), String> {
    while WORLD.lock().round < ROUNDS {
        sleep(Duration::from_millis(1500)).await;
        WORLD.call_sync(|world| world.round += 1).ok();
    }
    Ok(())
}

fn record(field: &str) -> Schema {
    Schema::new(Format::Avro, format!(r#"{{"type":"record","name":"R","fields":[{field}]}}"#))
}

async fn register(index: usize) -> Result<(), Box<dyn std::error::Error>> {
    let registry = kauri_registry::in_topic(&Builder::from_env()?.create_topics(false).connect().await?);
    let first = WORLD.lock().next[index];
    for round in first..ROUNDS {
        while WORLD.lock().round <= round {
            sleep(Duration::from_millis(2)).await;
        }
        if round % SETTINGS_EVERY == 0 {
            let setting = if index == 0 { json!({"compatibility": "FULL"}) } else { json!({"normalize": true}) };
            registry.request::<Value>("PUT", &format!("/config/settings-{round}"), Some(&setting)).await?;
        }
        let exclusive = record(&format!(r#"{{"name":"f{round}_{index}","type":"int"}}"#));
        let compatible = record(&format!(r#"{{"name":"f{round}_{index}","type":"int","default":0}}"#));
        let shared = record(&format!(r#"{{"name":"f{round}","type":"int","default":0}}"#));
        for (subject, schema) in
            [(format!("race-{round}"), exclusive), ("all".to_owned(), compatible), (format!("own-{index}"), shared)]
        {
            match registry.register(&subject, &schema).await {
                Err(error) if error.status() == Some(409) && subject.starts_with("race") => {}
                id => WORLD.lock().acknowledged.push((subject, schema, id?)),
            }
        }
        sleep(Duration::from_millis(20)).await;
        let (subject, schema, id) = WORLD.lock().acknowledged.last().cloned().expect("this round has added one");
        let found = registry.look_up(&subject, &schema).await.map(|it| it.id);
        WORLD.lock().stale_reads.extend((found != Ok(id)).then(|| format!("{id} of {subject} is {found:?}")));
        WORLD.lock().next[index] = round + 1;
    }
    while WORLD.lock().next != [ROUNDS; INSTANCES] {
        sleep(Duration::from_millis(500)).await;
    }
    for round in (0..ROUNDS).step_by(SETTINGS_EVERY) {
        let found: Value = registry.request("GET", &format!("/config/settings-{round}"), None).await?;
        let is_lost = found != json!({"compatibilityLevel": "FULL", "normalize": true});
        WORLD.lock().stale_reads.extend(is_lost.then(|| format!("settings-{round} has {found}")));
    }
    let listed = registry.request("GET", "/schemas", None).await?;
    WORLD.lock().listed.insert(index, listed);
    Ok(())
}

fn check(world: &World) {
    let listed = &world.listed[&0];
    assert!(world.listed.values().all(|other| other == listed), "the instances differ");
    assert_eq!(world.stale_reads, [""; 0], "an instance did not know an acknowledged change");
    for (subject, schema, id) in &world.acknowledged {
        let count = listed.iter().filter(|it| (&it.subject, &it.schema, &it.id) == (subject, schema, id)).count();
        assert_eq!(count, 1, "{subject} has acknowledged {schema:?} with the id {id}");
    }
    for one in listed {
        assert!(
            listed.iter().all(|other| (one.id == other.id) == (one.schema == other.schema)),
            "ids and schemas do not pair up: {one:?}"
        );
        assert!(one.version == 1 || !one.subject.starts_with("race"), "an incompatible schema has won: {one:?}");
    }
    assert_eq!(listed.len(), ROUNDS * (1 + 2 * INSTANCES));
}

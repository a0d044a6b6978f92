//! The HTML timeline of a run.

use kauri_sim::{
    plan::{Checks, Plan},
    report::page::{Recording, Window, page},
};
use serde_json::Value as Json;

/// The data that the script of a plan's page reads.
fn page_data(plan: &Plan) -> Json {
    let (outcome, recording) = Recording::of(plan);
    let page = page(plan, &outcome, &recording, &Window::of(plan, &outcome, &recording));
    let data = page.lines().find_map(|line| line.strip_prefix("const run = ")?.strip_suffix(';'));
    serde_json::from_str(data.expect("the page has data")).expect("the data is JSON")
}

fn list<'a>(data: &'a Json, name: &str) -> impl Iterator<Item = &'a Json> {
    data[name].as_array().expect("the list exists").iter()
}

#[test]
fn the_page_has_each_fault_once_and_opens_on_the_partition_of_the_first() {
    // A page opens on `orders-0` if no fault names a partition.
    let text = include_str!("../../../../sim/scenarios/leader-crash.plan").replace("orders-0", "orders-2");
    let data = page_data(&text.parse().unwrap());
    assert_eq!(data["group"], "orders-2");
    assert!(data["from"].as_f64() < Some(10.0) && data["to"].as_f64() > Some(25.0));
    assert_eq!(Vec::from_iter(list(&data, "faults").map(|fault| fault["from"].clone())), [10.0, 20.0]);
    let is_vote = |message: &Json| message["text"].to_string().contains("MsgRequestVote of orders-2");
    assert!(list(&data, "messages").any(|message| is_vote(message) && message["at"].as_f64() < Some(13.0)));
    assert!(list(&data, "actions").any(|action| action["groups"][0] == "orders-2"));
    assert_eq!(list(&data, "marks").count(), 0);
}

#[test]
fn the_page_marks_the_record_that_its_failure_names() {
    let plan: Plan = include_str!("../../../../sim/experiments/disks-that-forget.plan").parse().unwrap();
    let data = page_data(&Plan { checks: Checks::Client, ..plan });
    let failure = data["failure"].as_str().unwrap();
    let record = failure.split(' ').find(|word| word.starts_with("p0-")).expect(failure);
    for (step, lane) in [("sent", "client"), ("on disk", "node"), ("acknowledged", "client")] {
        let text = format!("{record} {step}");
        let mark = list(&data, "marks").find(|mark| mark["text"].to_string().contains(&text)).expect(step);
        assert!(mark[lane].is_u64(), "{mark}");
        assert!((data["from"].as_f64()..=data["to"].as_f64()).contains(&mark["at"].as_f64()), "{mark}");
    }
}

#[test]
fn the_page_of_a_failure_has_names_and_lanes_for_clients() {
    let plan: Plan = include_str!("../../../../sim/experiments/disks-that-forget.plan").parse().unwrap();
    let (mut outcome, recording) = Recording::of(&plan);
    outcome.not_checked.push("</script>".to_owned());
    let window = Window::of(&plan, &outcome, &recording);
    let page = page(&plan, &outcome, &recording, &window);
    assert_eq!(page.matches("</script>").count(), 1);
    for list in ["states", "faults", "leaders", "commits", "messages", "actions"] {
        assert!(page.contains(&format!("\"{list}\":[{{")), "{list}");
    }
    assert!(page.contains("\"producer 0\"") && page.contains("of orders-1 "));
    assert!(!page.contains("group 1") && !page.contains("partition #"));
}

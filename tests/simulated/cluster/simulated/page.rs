//! The HTML timeline of a run.

use kauri_sim::{
    plan::Plan,
    report::page::{Recording, Window, page},
};

#[test]
fn the_page_of_a_failure_has_names_and_lanes_for_clients() {
    let plan: Plan = include_str!("../../../../sim/experiments/disks-that-forget.plan").parse().unwrap();
    let (mut outcome, recording) = Recording::of(&plan);
    outcome.not_checked.push("</script>".to_owned());
    let window = Window::of(&plan, &outcome);
    let page = page(&plan, &outcome, &recording, &window);
    assert_eq!(page.matches("</script>").count(), 1);
    for list in ["states", "faults", "leaders", "commits", "messages", "actions"] {
        assert!(page.contains(&format!("\"{list}\":[{{")), "{list}");
    }
    assert!(page.contains("\"producer 0\"") && page.contains("of orders-1 "));
    assert!(!page.contains("group 1") && !page.contains("partition #"));
}

//! Rules about the table in tests/checks.
//!
//! Invariant: the gate cannot grow, and either the gate or the rotation runs every row.

use std::{collections::BTreeSet, fs};

use super::files::root;

/// Fifty minutes of two processors. To add a check to the gate, move another one to the rotation.
const GATE_SECONDS_MAX: u32 = 6000;
const ROTATION: &str = "rotation";

struct Check {
    name: String,
    lane: String,
    budget: String,
    tools: String,
    quick: String,
}

impl Check {
    fn parse(row: &str) -> Self {
        let mut cells = row.split('|');
        let mut next = || cells.next().unwrap_or_else(|| panic!("a column is missing: {row}")).trim().to_owned();
        Self { name: next(), lane: next(), budget: next(), tools: next(), quick: next() }
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect("a file of the repository can be read")
}

fn checks() -> Vec<Check> {
    read("tests/checks").lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(Check::parse).collect()
}

fn gate() -> impl Iterator<Item = Check> {
    checks().into_iter().filter(|check| check.lane != ROTATION)
}

#[test]
fn the_gate_stays_within_its_budget() {
    let mut seconds = 0;
    for Check { name, budget, .. } in gate() {
        seconds += budget.parse::<u32>().unwrap_or_else(|_| panic!("{name} is in the gate, and needs a budget"));
    }
    assert!(
        seconds <= GATE_SECONDS_MAX,
        "the gate needs {seconds} s, and has {GATE_SECONDS_MAX} s; move a check of tests/checks to the rotation"
    );
}

#[test]
fn the_gate_asks_for_no_release_build() {
    for Check { name, tools, quick, .. } in gate() {
        assert!(!tools.contains("release") && !quick.contains("release"), "{name} belongs in the rotation");
    }
}

#[test]
fn every_check_is_run_by_the_gate_or_the_rotation() {
    let script = read(".ci/run");
    let mut names = BTreeSet::new();
    for Check { name, lane, quick, .. } in checks() {
        let is_in_gate = script.contains(&format!("  run {lane}\n")) || script.contains(&format!("  finish {lane}\n"));
        assert!(is_in_gate || lane == ROTATION, "nothing runs {name}: .ci/run has no lane {lane}");
        assert!(!quick.is_empty(), "nothing runs {name}: it has no quick form");
        assert!(names.insert(name.clone()), "two checks have the name {name}");
    }
}

#[test]
fn no_check_has_the_name_of_another_lane() {
    let checks = checks();
    for Check { name, lane, .. } in &checks {
        let is_other_lane = name != lane && checks.iter().any(|other| other.lane == *name);
        assert!(!is_other_lane, "the lane {name} would also run the check {name}");
    }
}

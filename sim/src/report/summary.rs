//! Aggregates the results of many runs.

use std::collections::BTreeMap;

use kauri_core::coverage::CoveragePoint;
use serde_json::{Value as Json, json};

use super::with_schema;
use crate::{
    check,
    failure::Failure,
    fault::effect::{FaultEffect, FaultEffects},
    run::Outcome,
};

/// Totals over seeds.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub seeds: u64,
    pub failures: u64,
    pub simulated_seconds: u64,
    pub acknowledged: u64,
    pub failed: u64,
    pub unknown: u64,
    pub healed: u64,
    /// Seeds that passed, but with something in [`Outcome::not_checked`].
    pub partly_checked: u64,
    /// Seeds that ran more than once and ended with the same hash.
    pub repeated: u64,
    pub events: u64,
    pub turns: u64,
    pub fault_effects: FaultEffects,
    /// How many runs reached each coverage point.
    pub coverage: BTreeMap<CoveragePoint, u64>,
}

impl Summary {
    pub fn add(&mut self, outcome: &Outcome) {
        self.seeds += 1;
        self.failures += u64::from(outcome.failure.is_some());
        self.simulated_seconds += outcome.simulated.0 / 1_000_000_000;
        self.acknowledged += outcome.acknowledged;
        self.failed += outcome.failed;
        self.unknown += outcome.unknown;
        self.healed += u64::from(outcome.healed);
        self.partly_checked += u64::from(!outcome.not_checked.is_empty());
        self.events += outcome.events;
        self.turns += outcome.turns;
        self.fault_effects.merge(&outcome.fault_effects);
        for point in outcome.coverage.iter() {
            *self.coverage.entry(point).or_default() += 1;
        }
    }

    /// The verdict of many seeds, in one line. tests/soak reads it.
    pub fn verdict(&self) -> String {
        let Self { seeds, failures, acknowledged, simulated_seconds, .. } = self;
        let word = if *failures == 0 { "ok  " } else { "FAIL" };
        format!(
            "{word}  {failures} of {seeds} seeds failed; {acknowledged} records in {simulated_seconds} simulated seconds"
        )
    }

    /// The counters, for `--verbose`. Effects that never occurred are left out.
    pub fn counters(&self) -> String {
        let Self { acknowledged, failed, unknown, healed, repeated, events, turns, .. } = self;
        let effects = FaultEffect::ALL.iter().filter(|effect| self.fault_effects.of(**effect) > 0);
        let effects = Vec::from_iter(effects.map(|it| format!("{} {}", it.name(), self.fault_effects.of(*it))));
        let unreached = Vec::from_iter(self.unreached().into_iter().map(CoveragePoint::name));
        let [effects, unreached] = [effects.join(", "), unreached.join(", ")]
            .map(|list| if list.is_empty() { "none".to_owned() } else { list });
        format!(
            "runs: {healed} healed, {repeated} repeated with the same hash; {events} events, {turns} turns\n\
             records: {acknowledged} acknowledged, {failed} failed, {unknown} unknown\n\
             fault effects: {effects}\n\
             coverage points: {} of {} reached; not reached: {unreached}",
            self.coverage.len(),
            CoveragePoint::ALL.len()
        )
    }

    /// The coverage points that no run reached.
    pub fn unreached(&self) -> Vec<CoveragePoint> {
        CoveragePoint::ALL.iter().copied().filter(|point| !self.coverage.contains_key(point)).collect()
    }

    pub fn json(&self) -> Json {
        let effects = FaultEffect::ALL.map(|effect| (effect.name(), self.fault_effects.of(effect)));
        let points = CoveragePoint::ALL
            .iter()
            .map(|point| (point.name(), self.coverage.get(point).copied().unwrap_or_default()));
        with_schema(json!({
            "seeds": self.seeds,
            "failures": self.failures,
            "simulated_seconds": self.simulated_seconds,
            "acknowledged": self.acknowledged,
            "failed": self.failed,
            "unknown": self.unknown,
            "healed": self.healed,
            "partly_checked": self.partly_checked,
            "repeated": self.repeated,
            "fault_effects": Json::from_iter(effects),
            "coverage_points": Json::from_iter(points),
        }))
    }
}

pub fn failure_json(failure: &Failure) -> Json {
    json!({
        "checker": failure.checker,
        "rule": check::rule(failure.checker),
        "explanation": failure.explanation,
        "at": failure.at.map(|at| at.0),
    })
}

pub fn outcome_json(outcome: &Outcome) -> Json {
    with_schema(json!({
        "seed": outcome.seed,
        "hash": format!("{:016x}", outcome.digest),
        "simulated_seconds": outcome.simulated.0 / 1_000_000_000,
        "acknowledged": outcome.acknowledged,
        "failed": outcome.failed,
        "unknown": outcome.unknown,
        "healed": outcome.healed,
        "not_checked": outcome.not_checked,
        "idle": outcome.idle.iter().map(ToString::to_string).collect::<Json>(),
        "failure": outcome.failure.as_ref().map(failure_json),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Span;

    fn outcome(failure: Option<Failure>) -> Outcome {
        Outcome {
            seed: 7,
            digest: 0xab,
            failure,
            not_checked: Vec::new(),
            simulated: Span::seconds(120),
            acknowledged: 600,
            failed: 1,
            unknown: 2,
            fault_effects: FaultEffects::default(),
            idle: Vec::new(),
            healed: true,
            events: 10,
            turns: 5,
            coverage: kauri_core::coverage::CoveragePoints::default().with(CoveragePoint::DiskFull),
            names: crate::report::names::Names::default(),
        }
    }

    #[test]
    fn a_summary_adds_up() {
        let mut summary = Summary::default();
        summary.add(&outcome(None));
        summary.add(&outcome(Some(Failure::new("order", "x"))));
        let json = summary.json();
        let keys = "schema seeds failures simulated_seconds acknowledged failed unknown healed repeated".split(' ');
        assert_eq!(keys.map(|key| json[key].clone()).collect::<Json>(), json!([2, 2, 1, 240, 1200, 2, 4, 2, 0]));
        assert_eq!(json["fault_effects"]["partition"], 0);
        assert_eq!(json["coverage_points"]["disk-full"], 2);
        assert!(summary.verdict().starts_with("FAIL  1 of 2 seeds failed; 1200 records in 240"));
        assert!(
            !summary.unreached().contains(&CoveragePoint::DiskFull)
                && summary.unreached().contains(&CoveragePoint::EntryRepaired)
        );
    }

    #[test]
    fn an_explanation_is_quoted() {
        let object = outcome_json(&outcome(Some(Failure::new("panic", "said \"no\"\n\\"))));
        assert!(object.to_string().contains(r#""explanation":"said \"no\"\n\\""#), "{object}");
    }
}

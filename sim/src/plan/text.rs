//! Plans as text: one line for each part, so that a plan can be saved, edited, compared and replayed.

use std::{fmt, str::FromStr};

use kauri_core::coverage::{RareSites, SmallLimits};

use super::{
    Behaviour, Checks, Configuration, DiskBudget, Elastic, Focus, NetworkPlan, NodePlan, Plan, PlanError, SlowPath,
    TimedFault,
    draw::HEAL,
    format::{Format, site_number},
    limits::{self, NODES_MAX},
    line::{Field, LineError, Pairs, parse_value, plan_line},
    rate::Rate,
    role,
};
use crate::{
    time::Span,
    workload::{Workload, consumer::ConsumerPlan},
    world::network::{PathQuality, SocketLimits},
};

/// Without a line `chaos`, it lasts until the last fault has ended, and at least this long.
const CHAOS_MIN: Span = Span::seconds(30);

/// The first words of all lines but those of clients.
const WORDS: [&str; 19] = [
    "format",
    "seed",
    "chaos",
    "heal",
    "checks",
    "focus",
    "configuration",
    "elastic",
    "network",
    "sockets",
    "path",
    "node",
    "topic",
    "clients",
    "budget",
    "rare",
    "small",
    "at",
    "during",
];

impl Plan {
    /// The declared lines before the faults, each with its first word and, if it can repeat, its number.
    pub(super) fn lines(&self) -> Vec<(&'static str, Option<usize>, &dyn Field)> {
        let mut lines: Vec<(_, _, &dyn Field)> = vec![("configuration", None, &self.configuration)];
        lines.extend(self.elastic.iter().map(|line| ("elastic", None, line as _)));
        lines.push(("network", None, &self.network.quality));
        lines.push(("sockets", None, &self.network.sockets));
        lines.extend((0..).zip(&self.network.delays).map(|(number, line)| ("path", Some(number), line as _)));
        lines.extend((1..).zip(&self.nodes).map(|(number, line)| ("node", Some(number), line as _)));
        lines.extend((0..).zip(&self.workload.topics).map(|(number, line)| ("topic", Some(number), line as _)));
        lines.extend(self.workload.lines().map(|(kind, number, line)| (kind.word, Some(number), line as _)));
        if self.behaviour != Behaviour::default() {
            lines.push(("clients", None, &self.behaviour));
        }
        lines.push(("budget", None, &self.budget));
        lines
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", Format::LINE)?;
        writeln!(f, "seed {}\nchaos {}\nheal {}", self.seed, self.chaos, self.heal)?;
        if self.checks != Checks::All {
            writeln!(f, "checks {}", self.checks.name())?;
        }
        self.focus.iter().try_for_each(|focus| writeln!(f, "focus {}", focus.name()))?;
        let mut numbered = self.clone();
        for path in &mut numbered.network.delays {
            path.way = (site_number(path.way.0), site_number(path.way.1));
        }
        for consumer in &mut numbered.workload.consumers {
            consumer.beside = consumer.beside.map(site_number);
        }
        for (word, _, line) in numbered.lines() {
            f.write_str(word)?;
            line.write("", f)?;
            writeln!(f)?;
        }
        if !self.rare.is_empty() {
            writeln!(f, "rare sites={}", self.rare)?;
        }
        if !self.small.is_empty() {
            writeln!(f, "small limits={}", self.small)?;
        }
        self.faults.iter().try_for_each(|timed| writeln!(f, "{timed}"))
    }
}

plan_line! {
    /// Nodes with equal settings.
    #[expect(unreachable_pub, reason = "the macro declares only public lines")]
    pub struct Nodes {
        pub count: usize = Default(1),
        pub node: NodePlan,
    }
}

/// A partly parsed plan.
#[derive(Default)]
struct Parts {
    format: Option<Format>,
    seed: Option<u64>,
    chaos: Option<Span>,
    heal: Option<Span>,
    configuration: Option<Configuration>,
    elastic: Option<Elastic>,
    quality: Option<PathQuality>,
    sockets: Option<SocketLimits>,
    delays: Vec<SlowPath>,
    nodes: Vec<NodePlan>,
    workload: Workload,
    budget: Option<DiskBudget>,
    rare: Option<RareSites>,
    small: Option<SmallLimits>,
    focus: Option<Focus>,
    faults: Vec<TimedFault>,
    rates: Vec<Rate>,
    behaviour: Option<Behaviour>,
    checks: Option<Checks>,
}

impl Parts {
    fn line(&mut self, line: &str) -> Result<(), LineError> {
        let format = self.format.unwrap_or_default();
        let fault = |word, pairs: &[&str]| format.with_indexes(&role::parse_fault(word, pairs)?);
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["format", value] => once(&mut self.format, "format", parse_value("format", value)?),
            ["seed", value] => once(&mut self.seed, "seed", parse_value("seed", value)?),
            ["chaos", value] => once(&mut self.chaos, "chaos", parse_value("chaos", value)?),
            ["heal", value] => once(&mut self.heal, "heal", parse_value("heal", value)?),
            ["checks", value] => once(&mut self.checks, "checks", parse_value("checks", value)?),
            ["focus", value] => once(&mut self.focus, "focus", parse_value("focus", value)?),
            ["format" | "seed" | "chaos" | "heal" | "checks" | "focus", _, extra, ..] => {
                Err(LineError::Extra(extra.to_owned()))
            }
            ["at", at, word, ref rest @ ..] => {
                self.faults.push(TimedFault { at: parse_value("at", at)?, fault: fault(word, rest)? });
                Ok(())
            }
            ["during", window, rate, word, ref rest @ ..] => {
                self.rates.push(Rate::parse(window, rate, fault(word, rest)?)?);
                Ok(())
            }
            [] | ["format" | "seed" | "chaos" | "heal" | "checks" | "focus" | "at" | "during", ..] => {
                Err(LineError::Short)
            }
            [word, ref rest @ ..] => {
                let known = WORDS.into_iter().chain(self.workload.kinds().map(|(kind, _)| kind.word));
                let known: Vec<&str> = known.collect();
                if !known.contains(&word) {
                    return Err(LineError::unknown(word, known));
                }
                self.pairs(Pairs::split(word, rest)?, format)
            }
        }
    }

    fn pairs(&mut self, pairs: Pairs<'_>, format: Format) -> Result<(), LineError> {
        let word = pairs.word;
        match word {
            "configuration" => once(&mut self.configuration, word, pairs.parse()?)?,
            "elastic" => once(&mut self.elastic, word, pairs.parse()?)?,
            "network" => once(&mut self.quality, word, pairs.parse()?)?,
            "sockets" => once(&mut self.sockets, word, pairs.parse()?)?,
            "clients" => once(&mut self.behaviour, word, pairs.parse()?)?,
            "budget" => once(&mut self.budget, word, pairs.parse()?)?,
            "rare" => once(&mut self.rare, word, pairs.end_with("sites")?)?,
            "small" => once(&mut self.small, word, pairs.end_with("limits")?)?,
            "path" => {
                let SlowPath { way: (from, to), delay } = pairs.parse()?;
                self.delays.push(SlowPath { way: (format.index(from)?, format.index(to)?), delay });
            }
            "consumer" => {
                let mut consumer: ConsumerPlan = pairs.parse()?;
                consumer.beside = consumer.beside.map(|number| format.index(number)).transpose()?;
                self.workload.consumers.push(consumer);
            }
            "node" => {
                let Nodes { count, node } = pairs.parse()?;
                // One node too many is enough for the error.
                self.nodes.extend(vec![node; count.min(NODES_MAX + 1)]);
            }
            "topic" => self.workload.topics.push(pairs.parse()?),
            _ => self.workload.parse_line(pairs)?,
        }
        Ok(())
    }
}

/// Sets a part that may occur only once, and refuses a duplicate.
fn once<T>(part: &mut Option<T>, name: &str, value: T) -> Result<(), LineError> {
    match part.replace(value) {
        None => Ok(()),
        Some(_) => Err(LineError::Twice(name.to_owned())),
    }
}

pub(super) fn without_comment(line: &str) -> &str {
    line.split('#').next().unwrap_or_default().trim()
}

/// The line, or the defaults of all its keys.
fn or_defaults<T: Field>(line: Option<T>) -> T {
    line.unwrap_or_else(|| Pairs::split("", &[]).and_then(Pairs::parse).expect("each key of the line has a default"))
}

impl FromStr for Plan {
    type Err = PlanError;

    /// Reads what `Display` wrote, and draws the faults of rates. Empty lines and `#` comments are skipped.
    fn from_str(text: &str) -> Result<Self, PlanError> {
        let mut parts = Parts::default();
        let mut lines = Vec::from_iter(text.lines().map(without_comment).enumerate());
        // The format decides what the other lines mean, wherever it stands.
        lines.sort_by_key(|(_, line)| !Format::is_declared_by(line));
        for (number, line) in lines {
            if !line.is_empty() {
                parts.line(line).map_err(|error| PlanError::Line { line: number + 1, error })?;
            }
        }
        let mut plan = Self {
            seed: parts.seed.unwrap_or(1),
            nodes: parts.nodes,
            configuration: or_defaults(parts.configuration),
            elastic: parts.elastic,
            network: NetworkPlan {
                quality: or_defaults(parts.quality),
                delays: parts.delays,
                sockets: or_defaults(parts.sockets),
            },
            workload: parts.workload,
            budget: parts.budget.unwrap_or_default(),
            rare: parts.rare.unwrap_or_default(),
            small: parts.small.unwrap_or_default(),
            focus: parts.focus,
            chaos: parts.chaos.unwrap_or(CHAOS_MIN),
            heal: parts.heal.unwrap_or(HEAL),
            faults: parts.faults,
            behaviour: parts.behaviour.unwrap_or_default(),
            checks: parts.checks.unwrap_or(Checks::All),
        };
        for (number, rate) in parts.rates.iter().enumerate() {
            plan.faults.extend(rate.draw(plan.seed, number));
        }
        plan.faults.sort_by_key(|fault| fault.at);
        if parts.chaos.is_none() {
            limits::check_faults(&plan)?;
            plan.chaos = plan.faults.iter().map(|timed| timed.at + timed.fault.lasting()).fold(CHAOS_MIN, Span::max);
        }
        plan.check()?;
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_drawn_plan_is_read_back_as_it_was_printed() {
        for seed in kauri_core::testing::sample(0..300, 7) {
            let plan = Plan::draw(seed);
            assert_eq!(plan.to_string().parse(), Ok(plan), "seed {seed}");
        }
    }

    #[test]
    fn absent_lines_and_keys_have_defaults() {
        let short = "node count=3\ntopic name=orders # why\nproducer\nconsumer\nat 40s crash nodes=0\n";
        let plan: Plan = short.parse().unwrap();
        assert_eq!((plan.nodes.len(), plan.partitions(), plan.chaos), (3, 3, Span::seconds(41)));
        assert_eq!(plan.to_string().parse(), Ok(plan.clone()));
        assert_eq!(short.replace("node count=3", "node\nnode\nnode").parse(), Ok(plan));
        for (kind, _) in Workload::default().kinds() {
            let text = format!("{short}configuration security=true\n{}", kind.word);
            assert_eq!(text.parse::<Plan>().map(drop), Ok(()), "{}", kind.word);
        }
        let error = short.replace("count=3", "count=18446744073709551615").parse::<Plan>().unwrap_err();
        assert!(error.to_string().contains("the number of nodes"), "{error}");
    }

    #[test]
    fn an_error_names_its_line() {
        let text = Plan::draw(1).to_string();
        let broken = text.replace("seed 1\n", "seed 1\n\n# a comment\nat 3s pause node=1\n");
        let error = broken.parse::<Plan>().unwrap_err();
        assert_eq!(error.to_string(), "line 5: \"for\" is missing");
        let broken = format!("{text}at 3s pause node=77 for=1s\n");
        let line = "at 3s pause node=77 for=1s".to_owned();
        assert_eq!(broken.parse::<Plan>(), Err(PlanError::NoSuchSite { site: 77, line }));
    }

    #[test]
    fn duplicate_lines_and_keys_are_refused() {
        let text = Plan::example("bridge").to_string();
        let is_single = |line: &&str| {
            ["seed", "chaos", "heal", "configuration", "network", "sockets", "budget"].contains(&first_word(line))
        };
        let mut singles: Vec<&str> = text.lines().filter(is_single).collect();
        assert_eq!(singles.len(), 7);
        singles.push("rare sites=lone-write");
        for single in singles {
            let error = format!("{text}{single}\n{single}\n").parse::<Plan>().expect_err(single).to_string();
            assert!(error.starts_with("line ") && error.ends_with("is there twice"), "{error}");
        }
        let path = "path way=1>2 delay=constant:1ms\n";
        let twice = PlanError::PathTwice { from: 1, to: 2 };
        assert_eq!(format!("{text}{path}{path}").parse::<Plan>(), Err(twice));
        for line in ["probe pause=1s pause=2s", "seed 1 2", "chaos 1s for=2s"] {
            let text = text.lines().filter(|old| first_word(old) != first_word(line)).collect::<Vec<_>>().join("\n");
            assert!(matches!(format!("{text}\n{line}").parse::<Plan>(), Err(PlanError::Line { .. })), "{line}");
        }
    }

    fn first_word(line: &str) -> &str {
        line.split(' ').next().unwrap_or_default()
    }
}

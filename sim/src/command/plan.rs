//! `kauri-sim plan`: the plan of a seed or a file, as text or as JSON.

use clap::builder::PossibleValuesParser;
use kauri_sim::{plan::EXAMPLES, report::with_schema};
use serde_json::Value;

use super::{Failed, print::say, source::PlanOptions};

/// Prints a plan: topology, configuration, workload and every fault
///
/// Save it, change it, and run it with `kauri-sim run`. For a file, it shows the defaults of all other keys too.
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  kauri-sim plan --example > my.plan\n  kauri-sim plan 7 > my.plan")]
pub(super) struct Options {
    /// A seed, or a file with a plan
    #[arg(value_name = "SEED|FILE", required_unless_present = "example")]
    plan: Option<String>,
    /// Print a short plan to start from
    #[arg(long, value_name = "NAME", num_args = 0..=1, default_missing_value = EXAMPLES[0].0)]
    #[arg(value_parser = PossibleValuesParser::new(EXAMPLES.iter().map(|(name, _)| name)))]
    #[arg(conflicts_with_all = ["plan", "json", "checks", "disk_faults"])]
    example: Option<String>,
    #[command(flatten)]
    options: PlanOptions,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(Options { plan, example, options, json }: Options) -> Result<(), Failed> {
    let text = match EXAMPLES.iter().find(|(name, _)| Some(*name) == example.as_deref()) {
        Some((_, text)) => (*text).to_owned(),
        None => options.with(plan.unwrap_or_default()).plan()?.to_string(),
    };
    if json {
        text.lines().for_each(|line| say!("{}", line_as_json(line)));
    } else {
        say!("{}", text.trim_end());
    }
    Ok(())
}

/// Converts a plan line to a JSON object: its keyword, its positional words and its key-value pairs.
fn line_as_json(line: &str) -> Value {
    let (pairs, words): (Vec<&str>, Vec<&str>) = line.split_whitespace().partition(|word| word.contains('='));
    // JSON keys for the up to three positional words of a line, as in `node`, `seed 7` or `at 12s cut`.
    let names = ["line", "value", "fault"];
    let pairs = pairs.iter().filter_map(|pair| pair.split_once('='));
    with_schema(names.into_iter().zip(words).chain(pairs).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_line_converts_to_a_json_object() {
        let line = "at 12s cut ways=1>4,4>1 lasting=2s";
        let json =
            serde_json::json!({"schema":2,"line":"at","value":"12s","fault":"cut","ways":"1>4,4>1","lasting":"2s"});
        assert_eq!(line_as_json(line), json);
        assert_eq!(line_as_json("seed 7"), serde_json::json!({"schema":2,"line":"seed","value":"7"}));
    }
}

//! `kauri-sim plan`: the plan of a seed or a file, as text or as JSON.

use kauri_sim::report::with_schema;
use serde_json::Value;

use super::{Failed, print::say, source::Source};

/// Prints a plan: topology, configuration, workload and every fault
///
/// Save it, change it, and run it with `kauri-sim scenario`.
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim plan 7 > my.plan")]
pub(super) struct Options {
    #[command(flatten)]
    source: Source,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(Options { source, json }: Options) -> Result<(), Failed> {
    let text = source.plan()?.to_string();
    if json {
        text.lines().for_each(|line| say!("{}", line_as_json(line)));
    } else {
        say!("{text}");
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
        let line = "at 12s cut ways=0>3,3>0 lasting=2s";
        let json =
            serde_json::json!({"schema":1,"line":"at","value":"12s","fault":"cut","ways":"0>3,3>0","lasting":"2s"});
        assert_eq!(line_as_json(line), json);
        assert_eq!(line_as_json("seed 7"), serde_json::json!({"schema":1,"line":"seed","value":"7"}));
    }
}

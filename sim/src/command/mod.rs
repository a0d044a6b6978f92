//! The commands of the binary, one file each.
//!
//! Invariant: exit code 0 means that everything held, 1 that some property did not, 2 that the command line was wrong.

mod arguments;
mod bench;
mod disks;
mod html;
mod mutants;
mod new;
mod plan;
mod print;
mod real;
mod replay;
mod run;
mod shrink;
mod source;
mod trace;
mod why;
mod with_parent;

use std::{ffi::OsString, process::ExitCode};

use arguments::{Arguments, UsageError};

const HELP: &str = "\
kauri-sim: deterministic simulation of complete Kauri clusters

Many runs:
  kauri-sim run --seeds A..B [--elastic] [--jobs N] [--twice] [--against PROGRAM] [--reach-all] [--json] [--junit FILE]
      Runs the seeds A to B-1 on all cores and checks each. --twice runs every seed twice and compares the hashes;
      without it every 64th seed runs twice in this process and once in another. --against runs every seed in another
      build of kauri-sim too, and compares the hashes. The first failures are printed with the command that replays them.
      --junit writes a report that CI systems show as tests. With --reach-all the command also fails if no run
      reaches one of the expected states; a few hundred seeds reach them all. --elastic runs only the seeds whose
      clusters change their size, a quarter of all.
  kauri-sim mutants [--seeds A..B] [--only NAME[,...]] [--plans DIRECTORY] [--budget SECONDS] [--campaigns N] [--jobs N]
                    [--elastic] [--json]
      Plants each known bug and says which seed is the first to find it; 200 seeds and twenty minutes for all of them
      unless told otherwise. Each of N campaigns uses new seeds, to give a mean and a 90th percentile. A bug that
      no seed finds is looked for with the plans in DIRECTORY. Fails if one is not found.
  kauri-sim bench [--seconds N] [--jobs N] [--json]
      Measures the simulator's speed, for N seconds per figure.

On processes:
  kauri-sim real --seeds A..B|FILE [--nodes N] [--kauri PROGRAM] [--bootstrap HOST:PORT] [--json]
      The same clients, checks and faults, as far as real machines can have them, one seed after the other: processes are
      killed, stopped and paused, and everything they send passes paths that delay, hold back and reset. The nodes are
      `kauri server` processes, with data in a temporary directory that is kept if something fails; they end with this
      command, whatever ends it. --bootstrap takes any running cluster that speaks Kafka's protocol:
      faults then affect only client traffic, no client violates the protocol, and topics and groups get names that
      were not used before.

One run, of a SEED or of a plan in a FILE:
  kauri-sim plan SEED|FILE [--json]
      Prints the plan of a seed: topology, configuration, workload and every fault. Save it, change it, run it.
  kauri-sim replay SEED [--trace] [--log] [--json]
  kauri-sim scenario FILE [--trace] [--log] [--json]
      Runs the plan and checks the result. --trace prints what happened, --log what the nodes log.
  kauri-sim shrink SEED|FILE [--out FILE] [--seconds N] [--jobs N]
      Looks for the smallest plan that fails by the same property, for a minute unless N says otherwise.
  kauri-sim trace SEED|FILE [--kind KIND[,...]] [--node N] [--group G] [--from S] [--to S] [--json]
      One line for each event of these kinds: process, fault, client, replica, message, disk, or all; the first two and
      replica unless others are named. The events of kind client are the history that the checks judge.
  kauri-sim why SEED|FILE --record TOPIC/PARTITION/OFFSET
      How one record got there: who sent it, which disks hold it since when, who committed and who read it. It may also be
      named as traces do: by the number of its partition (2/5) or by its value (p0-17).
  kauri-sim html SEED|FILE [--out FILE] [--from S] [--to S] [--group G]
      The same as a page for a browser: lanes for nodes, faults, leaders and messages.
  kauri-sim disks SEED|FILE --out DIRECTORY [--at S]
      What a power failure at that time would leave on the nodes' disks, or when the run fails if that is sooner:
      directories that `kauri log dump` and `kauri log verify` can read. Twenty seconds after the chaos unless S says
      otherwise.

Tests of your own:
  kauri-sim new DIRECTORY [--path CHECKOUT | --git URL]
      Writes a crate with a workload, an invariant and a test. It depends on the checkout that this program was built
      from, unless you name another one or a repository.

All commands except new, real and bench take --media KINDS. Those that run plans, except mutants, take --mutant NAME.
  KINDS says which damage to disks seeds may draw: all, none, default, or names with commas between them (for example
  bit-rot,wipe). With the suffix +over every seed exceeds the plan's damage budget; with +within none does.
  NAME is a planted bug.

Examples:
  kauri-sim run --seeds 0..500 --junit report.xml
  kauri-sim shrink 4711 --out small.plan && kauri-sim html small.plan
  kauri-sim why 3 --record topic-0/0/5
  kauri-sim real --seeds 0..6 --nodes 3
  kauri-sim new my-tests && cd my-tests && cargo test

Exit code: 0 if all checks passed, 1 if one failed, 2 if the command line was wrong. why, html and disks exit with
0 whatever they show, and shrink with 1 if there is nothing that fails.
";

enum Failed {
    Usage(UsageError),
    /// Something did not hold; it has been printed.
    Verdict,
}

impl From<UsageError> for Failed {
    fn from(error: UsageError) -> Self {
        Self::Usage(error)
    }
}

pub(crate) fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let arguments = match arguments.map(OsString::into_string).collect::<Result<Vec<String>, _>>() {
        Ok(arguments) => arguments,
        Err(word) => {
            eprintln!("kauri-sim: {} is not UTF-8, as all arguments must be", word.display());
            return ExitCode::from(2);
        }
    };
    if arguments.iter().skip(1).any(|word| word == "--help" || word == "-h") {
        print::line(format_args!("{HELP}"));
        return ExitCode::SUCCESS;
    }
    let result = match arguments.split_first().map(|(command, rest)| (command.as_str(), rest)) {
        Some(("run", rest)) => run::run(Arguments::new(rest)),
        Some(("replay", rest)) => replay::run(Arguments::new(rest)),
        Some(("mutants", rest)) => mutants::run(Arguments::new(rest)),
        Some(("bench", rest)) => bench::run(Arguments::new(rest)),
        Some(("real", rest)) => real::run(Arguments::new(rest)),
        Some(("new", rest)) => new::run(Arguments::new(rest)),
        Some(("plan", rest)) => plan::run(Arguments::new(rest)),
        Some(("scenario", rest)) => replay::scenario(Arguments::new(rest)),
        Some(("shrink", rest)) => shrink::run(Arguments::new(rest)),
        Some(("trace", rest)) => trace::run(Arguments::new(rest)),
        Some(("why", rest)) => why::run(Arguments::new(rest)),
        Some(("html", rest)) => html::run(Arguments::new(rest)),
        Some(("disks", rest)) => disks::run(Arguments::new(rest)),
        Some((with_parent::NAME, rest)) => with_parent::run(Arguments::new(rest)),
        Some(("--help" | "-h" | "help", _)) => {
            print::line(format_args!("{HELP}"));
            Ok(())
        }
        Some((other, _)) => Err(UsageError::Unknown(other.to_owned()).into()),
        None => {
            eprint!("{HELP}");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failed::Verdict) => ExitCode::from(1),
        Err(Failed::Usage(error)) => {
            eprintln!("kauri-sim: {error}; see kauri-sim --help");
            ExitCode::from(2)
        }
    }
}

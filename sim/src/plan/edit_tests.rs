//! Fuzzes the plan parser: an edited plan is either refused or round-trips, and nothing panics.

use proptest::{prelude::*, sample::Index};

use super::{DiskFaultKind, Plan, Swarm};

/// Replacement values: numeric extremes, and values of the wrong type.
const VALUES: [&str; 34] = [
    "",
    "=",
    "0",
    "1",
    "-1",
    "2",
    "255",
    "1000",
    "65536",
    "4294967295",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "99999999999999999999",
    "1ns",
    "0s",
    "1ms",
    "99s",
    "18446744073s",
    "0s..0s",
    "0s..18446744073s",
    "constant:18446744073s",
    "exponential:18446744073s:18446744073s",
    "heavy-tail:1s:0s",
    "bimodal:1us:10s:4294967295",
    "1>2",
    "1>2,1>2",
    "1>1",
    "99>1",
    "1,1",
    "1,2,3,4,5,6,7,8,9,10",
    "true",
    "any",
    "__consumer_offsets",
];

#[derive(Clone, Debug)]
enum Edit {
    /// Replaces the value of one key, or a whole word that has no value.
    Value { line: Index, word: Index, value: &'static str },
    /// Deletes or duplicates one word.
    Word { line: Index, word: Index, is_repeated: bool },
    /// Deletes or duplicates one line.
    Line { line: Index, is_repeated: bool },
}

fn edit() -> impl Strategy<Value = Edit> {
    let value = (any::<Index>(), any::<Index>(), prop::sample::select(VALUES.as_slice()));
    let word = (any::<Index>(), any::<Index>(), any::<bool>());
    prop_oneof![
        6 => value.prop_map(|(line, word, value)| Edit::Value { line, word, value }),
        1 => word.prop_map(|(line, word, is_repeated)| Edit::Word { line, word, is_repeated }),
        1 => any::<(Index, bool)>().prop_map(|(line, is_repeated)| Edit::Line { line, is_repeated }),
    ]
}

fn apply(text: &str, edit: &Edit) -> String {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let (Edit::Value { line, .. } | Edit::Word { line, .. } | Edit::Line { line, .. }) = edit;
    if lines.is_empty() {
        return String::new();
    }
    let line = line.index(lines.len());
    let mut words: Vec<String> = lines[line].split(' ').map(str::to_owned).collect();
    match edit {
        Edit::Value { word, value, .. } => {
            let word = word.index(words.len());
            words[word] =
                words[word].split_once('=').map_or_else(|| (*value).to_owned(), |(key, _)| format!("{key}={value}"));
        }
        Edit::Word { word, is_repeated, .. } => {
            let word = word.index(words.len());
            let taken = words.remove(word);
            if *is_repeated {
                words.splice(word..word, [taken.clone(), taken]);
            }
        }
        Edit::Line { is_repeated, .. } => {
            let taken = lines.remove(line);
            if *is_repeated {
                lines.splice(line..line, [taken.clone(), taken]);
            }
            return lines.join("\n");
        }
    }
    lines[line] = words.join(" ");
    lines.join("\n")
}

fn is_read_back(plan: &Plan) -> Result<(), TestCaseError> {
    let again = plan.to_string().parse::<Plan>();
    prop_assert_eq!(again.as_ref(), Ok(plan));
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kauri_core::testing::cases(256)))]

    #[test]
    fn every_plan_that_can_be_drawn_is_within_all_limits(
        seed in any::<u64>(),
        kinds in prop::sample::subsequence(DiskFaultKind::ALL.to_vec(), 0..=DiskFaultKind::ALL.len()),
        one_over_budget_in in 0..3_u64,
        nodes in 1..10_usize,
    ) {
        is_read_back(&Plan::draw(seed))?;
        let swarm = Swarm { kinds: kinds.into_iter().collect(), one_over_budget_in, is_dense: false };
        is_read_back(&Plan::draw_with(seed, &swarm))?;
        is_read_back(&Plan::draw_real(seed, Some(nodes)))?;
    }

    #[test]
    fn an_edited_plan_round_trips_or_is_refused(seed in 0..1_000_u64, edits in prop::collection::vec(edit(), 1..4)) {
        let text = edits.iter().fold(Plan::draw(seed).to_string(), |text, edit| apply(&text, edit));
        match text.parse::<Plan>() {
            Ok(plan) => is_read_back(&plan)?,
            Err(error) => prop_assert!(!error.to_string().is_empty()),
        }
    }
}

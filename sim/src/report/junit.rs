//! The outcome of many seeds as JUnit XML, which CI systems show as tests.

use crate::failure::Failure;

/// One seed.
#[derive(Clone, Debug, PartialEq)]
pub struct Case {
    pub seed: u64,
    /// `seed 7`, or the file of the plan.
    pub name: String,
    /// The real time that the seed took.
    pub seconds: f64,
    /// The failure, and the command that reproduces it.
    pub failure: Option<(Failure, String)>,
    /// What the run could not check.
    pub not_checked: Vec<String>,
}

/// A report with one test for each seed, in their order. What a seed could not check is its test's output.
pub fn report(mut cases: Vec<Case>) -> String {
    cases.sort_by_key(|case| case.seed);
    let failures = cases.iter().filter(|case| case.failure.is_some()).count();
    let seconds: f64 = cases.iter().map(|case| case.seconds).sum();
    let mut xml = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuite name=\"kauri-sim\" tests=\"{}\" failures=\"{failures}\" \
         time=\"{seconds:.3}\">\n",
        cases.len()
    );
    for Case { name, seconds, failure, not_checked, .. } in cases {
        let mut body = String::new();
        if let Some((failure, replay)) = failure {
            let [checker, message, replay] = [failure.checker, &failure.explanation, &replay].map(escaped);
            body += &format!("    <failure type=\"{checker}\" message=\"{message}\">{replay}</failure>\n");
        }
        if !not_checked.is_empty() {
            body += &format!("    <system-out>not checked: {}</system-out>\n", escaped(&not_checked.join("; ")));
        }
        let end = if body.is_empty() { "/>".to_owned() } else { format!(">\n{body}  </testcase>") };
        xml += &format!("  <testcase classname=\"kauri-sim\" name=\"{}\" time=\"{seconds:.3}\"{end}\n", escaped(&name));
    }
    xml.push_str("</testsuite>\n");
    xml
}

/// Characters that XML 1.0 cannot hold become spaces.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            c if u32::from(c) < 0x20 || matches!(c, '\u{fffe}' | '\u{ffff}') => out.push(' '),
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_one_test_per_seed_in_order() {
        let failure = Failure::new("order", "\"a\" < b & c\n");
        let failed = Case {
            seed: 2,
            name: "seed 2".to_owned(),
            seconds: 0.5,
            failure: Some((failure, "kauri-sim run 2".to_owned())),
            not_checked: Vec::new(),
        };
        let passed = Case { seed: 1, name: "seed 1".to_owned(), seconds: 0.25, failure: None, not_checked: Vec::new() };
        let partial = Case {
            seed: 3,
            name: "seed 3".to_owned(),
            not_checked: vec!["a < b".into(), "progress".into()],
            ..passed.clone()
        };
        let expected = "\
<?xml version=\"1.0\" encoding=\"UTF-8\"?>
<testsuite name=\"kauri-sim\" tests=\"3\" failures=\"1\" time=\"1.000\">
  <testcase classname=\"kauri-sim\" name=\"seed 1\" time=\"0.250\"/>
  <testcase classname=\"kauri-sim\" name=\"seed 2\" time=\"0.500\">
    <failure type=\"order\" message=\"&quot;a&quot; &lt; b &amp; c \">kauri-sim run 2</failure>
  </testcase>
  <testcase classname=\"kauri-sim\" name=\"seed 3\" time=\"0.250\">
    <system-out>not checked: a &lt; b; progress</system-out>
  </testcase>
</testsuite>
";
        assert_eq!(report(vec![failed, partial, passed]), expected);
    }
}

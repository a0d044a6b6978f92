//! The outcome of many seeds as JUnit XML, which CI systems show as tests.

use std::fmt::Write as _;

use crate::failure::Failure;

/// One seed.
#[derive(Clone, Debug, PartialEq)]
pub struct Case {
    pub seed: u64,
    /// The real time that the seed took.
    pub seconds: f64,
    /// The failure, and the command that reproduces it.
    pub failure: Option<(Failure, String)>,
}

/// A report with one test for each seed, in their order.
pub fn report(mut cases: Vec<Case>) -> String {
    cases.sort_by_key(|case| case.seed);
    let failures = cases.iter().filter(|case| case.failure.is_some()).count();
    let seconds: f64 = cases.iter().map(|case| case.seconds).sum();
    let mut xml = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuite name=\"kauri-sim\" tests=\"{}\" failures=\"{failures}\" \
         time=\"{seconds:.3}\">\n",
        cases.len()
    );
    for Case { seed, seconds, failure } in cases {
        write!(xml, "  <testcase classname=\"kauri-sim\" name=\"seed {seed}\" time=\"{seconds:.3}\"")
            .expect("a string takes everything");
        match failure {
            None => xml.push_str("/>\n"),
            Some((failure, replay)) => writeln!(
                xml,
                ">\n    <failure type=\"{}\" message=\"{}\">{}</failure>\n  </testcase>",
                escaped(failure.checker),
                escaped(&failure.explanation),
                escaped(&replay)
            )
            .expect("a string takes everything"),
        }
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
        let failed = Case { seed: 2, seconds: 0.5, failure: Some((failure, "kauri-sim replay 2".to_owned())) };
        let passed = Case { seed: 1, seconds: 0.25, failure: None };
        let expected = "\
<?xml version=\"1.0\" encoding=\"UTF-8\"?>
<testsuite name=\"kauri-sim\" tests=\"2\" failures=\"1\" time=\"0.750\">
  <testcase classname=\"kauri-sim\" name=\"seed 1\" time=\"0.250\"/>
  <testcase classname=\"kauri-sim\" name=\"seed 2\" time=\"0.500\">
    <failure type=\"order\" message=\"&quot;a&quot; &lt; b &amp; c \">kauri-sim replay 2</failure>
  </testcase>
</testsuite>
";
        assert_eq!(report(vec![failed, passed]), expected);
    }
}

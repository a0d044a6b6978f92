//! Metrics as Prometheus reads them: its text format, version 0.0.4.
//!
//! The encoder is generic: it has no code for any particular metric.

use std::fmt::Write;

use kauri_core::metrics::{Family, Histogram, Kind, Sample, Value};

pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(super) fn write(families: &[Family]) -> String {
    let mut out = String::new();
    for Family { name, help, kind, samples } in families.iter().filter(|family| !family.samples.is_empty()) {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        line(&mut out, format_args!("# HELP {name} {}", help.replace('\\', "\\\\").replace('\n', "\\n")));
        line(&mut out, format_args!("# TYPE {name} {kind}"));
        for Sample { labels, value } in samples {
            let labels: Vec<String> = labels.iter().map(|(name, value)| label(name, value)).collect();
            match value {
                Value::Number(number) => line(&mut out, format_args!("{name}{} {number}", braces(&labels))),
                Value::Times(times) => write_times(&mut out, name, &labels, times),
            }
        }
    }
    out
}

fn write_times(out: &mut String, name: &str, labels: &[String], times: &Histogram) {
    let mut bucket = |bound: &str, count: u64| {
        let labels = [labels, &[label("le", bound)]].concat();
        line(out, format_args!("{name}_bucket{} {count}", braces(&labels)));
    };
    times.cumulative().for_each(|(bound, count)| bucket(&bound.to_string(), count));
    bucket("+Inf", times.count());
    line(out, format_args!("{name}_sum{} {}", braces(labels), times.sum().as_secs_f64()));
    line(out, format_args!("{name}_count{} {}", braces(labels), times.count()));
}

fn label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

fn braces(labels: &[String]) -> String {
    if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) }
}

fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    writeln!(out, "{text}").expect("writing to a String cannot fail");
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn help_texts_and_labels_are_escaped() {
        let mut members = Family::new(Kind::Gauge, "members", "Of a \\group.");
        members.add([("group", "a\"b\\c\nd".into()), ("topic", "t".into())], 2.0);
        let none = Family::new(Kind::Gauge, "none", "Nothing.");
        let text = write(&[members, none]);
        assert_eq!(
            text,
            "# HELP members Of a \\\\group.\n# TYPE members gauge\nmembers{group=\"a\\\"b\\\\c\\nd\",topic=\"t\"} 2\n"
        );
    }

    #[test]
    fn a_histogram_has_its_buckets_sum_and_count() {
        let mut times = Histogram::default();
        times.record(Duration::from_millis(3));
        times.record(Duration::from_secs(60));
        let mut family = Family::new(Kind::Histogram, "write_seconds", "How long writes took.");
        family.add_times([("disk", "a".into())], &times);
        let text = write(&[family]);
        for line in [
            "write_seconds_bucket{disk=\"a\",le=\"0.0025\"} 0",
            "write_seconds_bucket{disk=\"a\",le=\"0.005\"} 1",
            "write_seconds_bucket{disk=\"a\",le=\"+Inf\"} 2",
            "write_seconds_sum{disk=\"a\"} 60.003",
            "write_seconds_count{disk=\"a\"} 2",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }
}

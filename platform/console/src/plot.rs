//! Line plots over the last minutes, as SVG.
//!
//! Invariant: the SVG contains only numbers and units, never a name that a client chose. Its colours only number the
//! lines, and the style sheet replaces them to fit the theme.

use maud::{Markup, PreEscaped, html};
use plotters::prelude::{ChartBuilder, Circle, Color, IntoDrawingArea, LineSeries, RGBColor, SVGBackend};

use crate::{format::known, html::with_code};

/// How many colours the style sheet has for lines.
const COLOURS: usize = 6;
const HEIGHT: u32 = 170;
/// How far a plot reaches back.
pub(crate) const WINDOW_MS: i64 = 5 * MINUTE_MS;
const MINUTE_MS: i64 = 60_000;

pub(crate) struct Plot<'a> {
    pub(crate) title: &'a str,
    pub(crate) format: fn(f64) -> String,
    /// In pixels, before the page scales it.
    pub(crate) width: u32,
    /// The time at the right edge, in milliseconds since 1970.
    pub(crate) now: i64,
    pub(crate) lines: Vec<Line>,
    /// What to do if no line has a value above zero.
    pub(crate) advice: &'a str,
}

pub(crate) struct Line {
    pub(crate) name: String,
    /// Times with their values, oldest first. `None` interrupts the line.
    pub(crate) points: Vec<(i64, Option<f64>)>,
}

impl Plot<'_> {
    pub(crate) fn html(&self) -> Markup {
        let points = self.lines.iter().flat_map(|line| &line.points);
        let shown = points.filter_map(|(time, value)| Some((*time, value.filter(|value| *value > 0.0)?)));
        let (first, top) = shown.fold((self.now, 0.0), |(first, top), (time, it)| (first.min(time), it.max(top)));
        let minutes = if self.now - first <= MINUTE_MS { 1 } else { WINDOW_MS / MINUTE_MS };
        html! {
            figure.card.plot {
                figcaption { (self.title) }
                @if top > 0.0 {
                    div role="img" aria-label={ (self.title) ", at most " ((self.format)(top)) } {
                        (PreEscaped(self.svg(minutes, top)))
                    }
                    ul.legend {
                        @for (index, line) in self.lines.iter().enumerate() {
                            li class={ "line-" (colour(index)) } {
                                (line.name) " " b { (known(line.points.last().and_then(|it| it.1), self.format)) }
                            }
                        }
                    }
                } @else {
                    p.idle { span { (with_code(self.advice)) } }
                }
            }
        }
    }

    fn svg(&self, minutes: i64, top: f64) -> String {
        const INFALLIBLE: &str = "drawing into a string does not fail";
        let (unit_ms, unit, units) = if minutes == 1 { (1000.0, "s", 60.0) } else { (60_000.0, "min", minutes as f64) };
        let ago = |x: &f64| if *x < -0.5 { format!("{:.0} {unit}", -x) } else { "now".to_owned() };
        let amount = |y: &f64| (self.format)(y.abs());
        let mut svg = String::new();
        {
            let area = SVGBackend::with_string(&mut svg, (self.width, HEIGHT)).into_drawing_area();
            let mut builder = ChartBuilder::on(&area);
            builder.margin_top(8).margin_right(14).x_label_area_size(22).y_label_area_size(62);
            let mut chart = builder.build_cartesian_2d(-units..0.0, 0.0..top * 1.15).expect(INFALLIBLE);
            let mut mesh = chart.configure_mesh();
            mesh.disable_x_mesh().max_light_lines(0).set_all_tick_mark_size(3).x_labels(6).y_labels(5);
            mesh.x_label_formatter(&ago).y_label_formatter(&amount).draw().expect(INFALLIBLE);
            for (index, line) in self.lines.iter().enumerate() {
                let colour = RGBColor(0, 0, colour(index));
                for part in line.points.split(|(_, value)| value.is_none()) {
                    let points =
                        part.iter().filter_map(|(time, it)| Some(((time - self.now) as f64 / unit_ms, (*it)?)));
                    let points: Vec<(f64, f64)> = points.filter(|(x, _)| *x >= -units).collect();
                    let drawn = match points[..] {
                        [] => continue,
                        [alone] => chart.draw_series([Circle::new(alone, 2, colour.filled())]),
                        _ => chart.draw_series(LineSeries::new(points, colour.stroke_width(2))),
                    };
                    drawn.expect(INFALLIBLE);
                }
            }
        }
        svg
    }
}

fn colour(index: usize) -> u8 {
    (index % COLOURS) as u8 + 1
}

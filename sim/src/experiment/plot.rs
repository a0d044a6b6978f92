//! Draws one measure of an experiment as SVG: a dot for each run, and lines through the medians.
//!
//! Invariant: every value is drawn, and the vertical axis begins at zero.

use plotters::prelude::{
    BLACK, ChartBuilder, Circle, Color as _, IntoDrawingArea as _, LineSeries, PathElement, RGBColor, SVGBackend,
    SeriesLabelPosition, WHITE,
};

/// The palette of Okabe and Ito, which most colour-blind readers can tell apart.
const COLOURS: [RGBColor; 7] = [
    RGBColor(0, 114, 178),
    RGBColor(230, 159, 0),
    RGBColor(0, 158, 115),
    RGBColor(213, 94, 0),
    RGBColor(204, 121, 167),
    RGBColor(86, 180, 233),
    RGBColor(0, 0, 0),
];
const FONT: (&str, u32) = ("sans-serif", 17);

pub struct Plot {
    pub measure: String,
    /// The parameter on the horizontal axis, and its values. They are evenly spaced, because they need not be numbers.
    pub parameter: String,
    pub values: Vec<String>,
    pub lines: Vec<Line>,
}

pub struct Line {
    /// Empty if the line needs no legend.
    pub name: String,
    /// The results of all runs, for each value on the horizontal axis.
    pub results: Vec<Vec<f64>>,
}

pub fn median(results: &[f64]) -> Option<f64> {
    let mut sorted = results.to_vec();
    sorted.sort_by(f64::total_cmp);
    let last = sorted.len().checked_sub(1)?;
    Some(f64::midpoint(sorted[last / 2], sorted[last.div_ceil(2)]))
}

impl Plot {
    pub fn svg(&self) -> String {
        const INFALLIBLE: &str = "drawing into a string does not fail";
        let results = self.lines.iter().flat_map(|line| line.results.iter().flatten());
        let top = results.copied().fold(0.0, f64::max);
        let has_legend = self.lines.iter().any(|line| !line.name.is_empty());
        // Leave room for the legend above the highest dot.
        let headroom = if has_legend { 1.1 + 0.06 * self.lines.len() as f64 } else { 1.05 };
        let top = if top > 0.0 { top * headroom } else { 1.0 };
        let label = |x: &f64| {
            let value = self.values.get(x.round() as usize).filter(|_| (x - x.round()).abs() < 0.01);
            value.cloned().unwrap_or_default()
        };
        let mut svg = String::new();
        {
            let area = SVGBackend::with_string(&mut svg, (800, 500)).into_drawing_area();
            area.fill(&WHITE).expect(INFALLIBLE);
            let mut builder = ChartBuilder::on(&area);
            builder.margin(16).x_label_area_size(48).y_label_area_size(76);
            builder.caption("Each dot is one run; lines join the medians", FONT);
            let mut chart =
                builder.build_cartesian_2d(-0.5..self.values.len() as f64 - 0.5, 0.0..top).expect(INFALLIBLE);
            chart
                .configure_mesh()
                .disable_x_mesh()
                .max_light_lines(0)
                .bold_line_style(BLACK.mix(0.1))
                .set_all_tick_mark_size(0)
                .label_style(FONT)
                .x_labels(2 * self.values.len() + 1)
                .x_label_formatter(&label)
                .y_label_formatter(&|y| ((y * 1e6).round() / 1e6).to_string())
                .x_desc(&self.parameter)
                .y_desc(&self.measure)
                .draw()
                .expect(INFALLIBLE);
            for (number, line) in self.lines.iter().enumerate() {
                let colour = COLOURS[number % COLOURS.len()];
                // Lines are shifted a little, so that their dots do not hide each other.
                let shift = ((number as f64 + 0.5) / self.lines.len() as f64 - 0.5) * 0.3;
                let columns = || line.results.iter().enumerate().map(|(x, results)| (x as f64 + shift, results));
                let dots = columns().flat_map(|(x, results)| results.iter().map(move |y| (x, *y)));
                chart.draw_series(dots.map(|dot| Circle::new(dot, 3, colour.mix(0.45).filled()))).expect(INFALLIBLE);
                let medians = columns().filter_map(|(x, results)| Some((x, median(results)?)));
                let style = colour.stroke_width(2);
                let drawn = chart.draw_series(LineSeries::new(medians, style)).expect(INFALLIBLE);
                drawn.label(&line.name).legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
            }
            if has_legend {
                let mut legend = chart.configure_series_labels();
                legend.position(SeriesLabelPosition::UpperLeft).label_font(FONT).background_style(WHITE);
                legend.draw().expect(INFALLIBLE);
            }
        }
        svg
    }
}

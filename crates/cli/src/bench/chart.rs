//! Draws line charts as SVG. The SVG is generated directly, because these simple charts do not need
//! a library.

use std::fmt::Write as _;

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 380.0;
const LEFT: f64 = 64.0;
const RIGHT: f64 = 16.0;
const TOP: f64 = 48.0;
const BOTTOM: f64 = 48.0;
const COLORS: [&str; 6] = ["#d9480f", "#1f6feb", "#2b8a3e", "#862e9c", "#e67700", "#495057"];

/// Lines with more points have no dots.
const DOTS_MAX: usize = 24;

/// How values are spread over an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scale {
    /// From 0.
    Linear,
    /// Each power of ten has the same length.
    Log,
    /// Shares from 0 to 1: 0, 90, 99, 99.9 % and so on have the same distances.
    Share,
}

/// An axis with its title.
#[derive(Clone, Debug)]
pub(super) struct Axis {
    pub(super) title: String,
    pub(super) scale: Scale,
}

/// A line with its name.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Line {
    pub(super) name: String,
    pub(super) points: Vec<(f64, f64)>,
}

/// Shaded parts of the horizontal axis, with their name.
pub(super) struct Band {
    pub(super) name: String,
    pub(super) spans: Vec<(f64, f64)>,
}

/// The values that an axis shows, after [`Scale::position`].
struct Span {
    first: f64,
    last: f64,
    scale: Scale,
}

impl Scale {
    fn position(self, value: f64) -> f64 {
        match self {
            Scale::Linear => value,
            Scale::Log => value.max(1e-9).log10(),
            Scale::Share => -(1.0 - value).max(1e-9).log10(),
        }
    }

    fn span(self, values: impl Iterator<Item = f64>) -> Span {
        let mut first = f64::INFINITY;
        let mut last = f64::NEG_INFINITY;
        for value in values.map(|value| self.position(value)) {
            first = first.min(value);
            last = last.max(value);
        }
        let (first, last) = match self {
            _ if first > last => (0.0, 1.0),
            Scale::Linear => (0.0, round_up(last)),
            Scale::Log => (first.floor(), last.ceil().max(first.floor() + 1.0)),
            Scale::Share => (0.0, last.ceil().max(1.0)),
        };
        Span { first, last, scale: self }
    }
}

impl Span {
    /// The values with a grid line, by position and with their text.
    fn ticks(&self) -> Vec<(f64, String)> {
        let power = |position: f64| match self.scale {
            Scale::Share => {
                let digits = (position as usize).saturating_sub(2);
                format!("{:.digits$} %", 100.0 - 100.0 * 10_f64.powf(-position))
            }
            _ => number(10_f64.powf(position)),
        };
        if self.scale == Scale::Linear {
            let step = |step: i32| self.last * f64::from(step) / 4.0;
            return (0..=4).map(|at| (step(at), number(step(at)))).collect();
        }
        let count = (self.last - self.first).round() as i32;
        (0..=count).map(|at| self.first + f64::from(at)).map(|at| (at, power(at))).collect()
    }

    /// From 0 at the start of the axis to 1 at its end.
    fn share(&self, position: f64) -> f64 {
        (position - self.first) / (self.last - self.first)
    }
}

/// Draws the lines.
pub(super) fn svg(title: &str, x: &Axis, y: &Axis, lines: &[Line]) -> String {
    svg_with_bands(title, x, y, lines, &[])
}

/// Draws the lines, and shades the bands.
pub(super) fn svg_with_bands(
    title: &str,
    x: &Axis,
    y: &Axis,
    lines: &[Line],
    bands: &[Band],
) -> String {
    let points = || lines.iter().flat_map(|line| &line.points);
    let across = x.scale.span(points().map(|point| point.0));
    let up = y.scale.span(points().map(|point| point.1));
    let width = WIDTH - LEFT - RIGHT;
    let height = HEIGHT - TOP - BOTTOM;
    let bottom = TOP + height;
    let right = LEFT + width;
    let at_x = |position: f64| LEFT + across.share(position) * width;
    let at_y = |position: f64| bottom - up.share(position) * height;
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" \
         font-family=\"sans-serif\" font-size=\"11\">\n\
         <rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"#ffffff\"/>\n\
         <text x=\"{LEFT}\" y=\"16\" font-size=\"13\">{}</text>\n",
        escape(title)
    );
    // Writing to a string cannot fail.
    let mut add = |text: std::fmt::Arguments<'_>| {
        let _ = writeln!(out, "{text}");
    };
    for (position, text) in across.ticks() {
        let x = at_x(position);
        let below = bottom + 15.0;
        add(format_args!("<path d=\"M{x:.1} {TOP}V{bottom}\" stroke=\"#d0d4d9\"/>"));
        add(format_args!("<text x=\"{x:.1}\" y=\"{below}\" text-anchor=\"middle\">{text}</text>"));
    }
    for (position, text) in up.ticks() {
        let y = at_y(position);
        let before = LEFT - 6.0;
        add(format_args!("<path d=\"M{LEFT} {y:.1}H{right}\" stroke=\"#d0d4d9\"/>"));
        let y = y + 4.0;
        add(format_args!("<text x=\"{before}\" y=\"{y:.1}\" text-anchor=\"end\">{text}</text>"));
    }
    let middle = LEFT + width / 2.0;
    let lowest = HEIGHT - 12.0;
    let x_title = escape(&x.title);
    let y_title = escape(&y.title);
    add(format_args!(
        "<text x=\"{middle}\" y=\"{lowest}\" text-anchor=\"middle\">{x_title}</text>"
    ));
    let center = TOP + height / 2.0;
    add(format_args!(
        "<text transform=\"translate(14 {center}) rotate(-90)\" text-anchor=\"middle\">{y_title}</text>"
    ));
    let mut name_at = LEFT;
    for (line, color) in lines.iter().zip(COLORS.iter().cycle()) {
        let position =
            |(a, b): &(f64, f64)| (at_x(x.scale.position(*a)), at_y(y.scale.position(*b)));
        let points: Vec<_> = line.points.iter().map(position).collect();
        let path: Vec<_> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        let path = path.join(" ");
        add(format_args!(
            "<polyline fill=\"none\" stroke=\"{color}\" stroke-width=\"1.6\" points=\"{path}\"/>"
        ));
        for (x, y) in points.iter().filter(|_| points.len() <= DOTS_MAX) {
            add(format_args!("<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"2.5\" fill=\"{color}\"/>"));
        }
        let name = escape(&line.name);
        add(format_args!("<text x=\"{name_at:.0}\" y=\"36\" fill=\"{color}\">{name}</text>"));
        name_at += 16.0 + 6.2 * line.name.chars().count() as f64;
    }
    for (band, color) in bands.iter().zip(COLORS.iter().cycle().skip(lines.len())) {
        for (from, to) in &band.spans {
            let [from, to] = [from, to].map(|at| at_x(x.scale.position(*at)).min(right));
            let width = (to - from).max(2.0);
            add(format_args!(
                "<rect x=\"{from:.1}\" y=\"{TOP}\" width=\"{width:.1}\" height=\"{height}\" \
                 fill=\"{color}\" fill-opacity=\"0.2\"/>"
            ));
        }
        let name = escape(&band.name);
        add(format_args!("<text x=\"{name_at:.0}\" y=\"36\" fill=\"{color}\">{name}</text>"));
        name_at += 16.0 + 6.2 * band.name.chars().count() as f64;
    }
    out += "</svg>\n";
    out
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Rounds up to 1, 2, 4 or 8 times a power of ten.
fn round_up(value: f64) -> f64 {
    let power = 10_f64.powf(value.max(1e-9).log10().floor());
    let steps = [1.0, 2.0, 4.0, 8.0, 10.0].map(|step| step * power);
    steps.into_iter().find(|step| *step >= value).unwrap_or(value)
}

/// A short text for a round number.
fn number(value: f64) -> String {
    let units = [(1e9, "G"), (1e6, "M"), (1e3, "k")];
    let (unit, name) = units.into_iter().find(|unit| value >= unit.0 * 0.999).unwrap_or((1.0, ""));
    let text = format!("{:.6}", value / unit);
    format!("{}{name}", text.trim_end_matches('0').trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round() {
        let ticks = |scale: Scale, values: &[f64]| {
            let ticks = scale.span(values.iter().copied()).ticks();
            ticks.into_iter().map(|tick| tick.1).collect::<Vec<_>>()
        };
        assert_eq!(ticks(Scale::Linear, &[3.0, 7.0]), ["0", "2", "4", "6", "8"]);
        assert_eq!(ticks(Scale::Log, &[0.5, 2e6])[..3], ["0.1", "1", "10"]);
        assert_eq!(ticks(Scale::Log, &[2e4, 1e7]), ["10k", "100k", "1M", "10M"]);
        assert_eq!(ticks(Scale::Share, &[0.5, 0.999]), ["0 %", "90 %", "99 %", "99.9 %"]);
        assert_eq!(ticks(Scale::Linear, &[]).len(), 5);
    }

    #[test]
    fn each_line_has_its_points_and_its_name() {
        let line = Line { name: "a<b".to_owned(), points: vec![(1.0, 2.0), (2.0, 4.0)] };
        let axis = Axis { title: "x".to_owned(), scale: Scale::Linear };
        let drawn = svg("t", &axis, &axis, &[line.clone(), line]);
        assert_eq!(drawn.matches("<polyline").count(), 2);
        assert_eq!(drawn.matches("<circle").count(), 4);
        assert!(drawn.contains("a&lt;b") && drawn.ends_with("</svg>\n"));
        // The largest value is at the top right: 2 of 2, and 4 of 4.
        assert!(drawn.contains(&format!("{:.1},{TOP:.1}", WIDTH - RIGHT)), "{drawn}");
    }
}

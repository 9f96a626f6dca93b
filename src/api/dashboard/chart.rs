//! Renders time series as SVG line charts.

use std::fmt::Write as _;

use maud::{Markup, html};

use super::components::unix_moment;

/// Width and height of the drawing, which is scaled to fit its container.
const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 200.0;
/// Number of line colours. Further lines are dashed.
const COLOURS: usize = 6;
/// Shortest time span, in seconds, over which a slope is estimated.
const MIN_SLOPE_SPAN_S: i64 = 3600;

/// A named series of (Unix time in seconds, value) points.
pub(super) struct Line<'a> {
    pub name: &'a str,
    /// Selects the colour. A backend has the same number in every chart.
    pub colour: usize,
    /// Most recent value.
    pub newest: f64,
    pub points: &'a [(i64, f64)],
}

/// The time axis shared by all charts on a page.
#[derive(Clone, Copy)]
pub(super) struct TimeAxis {
    pub from: i64,
    pub to: i64,
    /// Seconds between points. A gap of more than two steps breaks the line.
    pub step: i64,
}

#[expect(clippy::cast_precision_loss, reason = "the error is far below one pixel")]
fn to_f64(number: i64) -> f64 {
    number as f64
}

impl TimeAxis {
    /// Returns the SVG path data for `points`. A value equal to `scale` is at the top of the chart.
    fn path(&self, points: &[(i64, f64)], scale: f64) -> String {
        debug_assert!(scale > 0.0, "a scale of zero gives no coordinates");
        let mut path = String::new();
        let mut previous_time: Option<i64> = None;
        for (time, value) in points {
            let fraction = to_f64(time - self.from) / to_f64((self.to - self.from).max(1));
            let x = (fraction * WIDTH).clamp(0.0, WIDTH);
            let y = HEIGHT - value / scale * HEIGHT;
            let is_contiguous =
                previous_time.is_some_and(|previous| time - previous <= 2 * self.step);
            previous_time = Some(*time);

            // `h0` makes an isolated point visible as a dot.
            let written = if is_contiguous {
                write!(path, "L{x:.1} {y:.1}")
            } else {
                write!(path, "M{x:.1} {y:.1}h0")
            };
            // Writing to a `String` cannot fail.
            written.unwrap_or_default();
        }

        path
    }

    /// Renders a chart scaled from zero to the maximum value. `format_value` adds a value's unit.
    pub fn chart(
        &self,
        title: &str,
        lines: &[Line<'_>],
        format_value: fn(f64) -> String,
    ) -> Markup {
        let values = lines.iter().flat_map(|line| line.points).map(|(_, value)| *value);
        let maximum = values.fold(0.0, f64::max);
        let scale = if maximum > 0.0 { maximum } else { 1.0 };
        html! {
            figure.chart {
                figcaption { (title) }
                p.scale { (format_value(maximum)) }
                svg viewBox="0 -4 1000 208" preserveAspectRatio="none" aria-hidden="true" {
                    path.grid d="M0 0H1000M0 100H1000M0 200H1000" {}
                    @for line in lines {
                        path class=(line_classes(line.colour)) d=(self.path(line.points, scale)) {}
                    }
                }
                p.scale { (unix_moment(self.from)) (unix_moment(self.to)) }
                ul.legend {
                    @for line in lines {
                        li {
                            span class={ "dot " (line_classes(line.colour)) } {}
                            (line.name) ": " (format_value(line.newest))
                        }
                    }
                }
            }
        }
    }
}

/// Returns the CSS classes that give a line its colour and dashes.
fn line_classes(colour: usize) -> String {
    let dashes = if colour >= COLOURS { " dashed" } else { "" };
    format!("line-{}{dashes}", colour % COLOURS)
}

/// Returns the least-squares slope per second, or `None` if the points span less than an hour.
pub(super) fn slope(points: &[(i64, f64)]) -> Option<f64> {
    let &(first, _) = points.first()?;
    let &(last, _) = points.last()?;
    if last - first < MIN_SLOPE_SPAN_S {
        return None;
    }

    let elapsed = |second: i64| to_f64(second - first);
    let count = to_f64(i64::try_from(points.len()).ok()?);
    let mean_elapsed = points.iter().map(|(second, _)| elapsed(*second)).sum::<f64>() / count;
    let mean_value = points.iter().map(|(_, value)| value).sum::<f64>() / count;
    let mut covariance = 0.0;
    let mut variance = 0.0;
    for (second, value) in points {
        let deviation = elapsed(*second) - mean_elapsed;
        covariance += deviation * (value - mean_value);
        variance += deviation * deviation;
    }
    (variance > 0.0).then(|| covariance / variance)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_at_gaps() {
        let axis = TimeAxis { from: 0, to: 1000, step: 10 };
        let path = axis.path(&[(0, 0.0), (10, 5.0), (500, 10.0)], 10.0);
        assert_eq!(path, "M0.0 200.0h0L10.0 100.0M500.0 0.0h0");
    }

    #[test]
    fn slope_matches_linear_growth() {
        let points: Vec<(i64, f64)> =
            (0..100).map(|n| (n * 60, 7.0 + f64::from(i32::try_from(n).unwrap()) * 30.0)).collect();
        assert!((slope(&points).unwrap() - 0.5).abs() < 1e-9);
        assert_eq!(slope(&points[..10]), None);
    }
}

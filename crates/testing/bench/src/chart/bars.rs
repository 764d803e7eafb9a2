//! Bar charts of ratios.

use super::{COLOURS, Svg, WIDTH, step};

/// Horizontal bars, with a line at 1.
#[derive(Clone, Debug)]
pub struct Bars {
    /// Title above the chart.
    pub title: String,
    /// Label of the line at 1.
    pub reference: String,
    /// Name and value of each bar.
    pub bars: Vec<(String, f64)>,
}

const LEFT: f64 = 250.0;
const RIGHT: f64 = 60.0;
const TOP: f64 = 66.0;
const BOTTOM: f64 = 34.0;
/// Vertical distance between two bars, and their thickness.
const PITCH: f64 = 26.0;
const THICKNESS: f64 = 16.0;

impl Bars {
    /// Renders the chart.
    pub fn svg(&self) -> String {
        let highest = self.bars.iter().map(|(_, value)| *value).fold(1.0, f64::max);
        let step = step(highest);
        let high = (highest / step).ceil() * step;
        let at = |value: f64| LEFT + value.clamp(0.0, high) / high * (WIDTH - LEFT - RIGHT);
        let bottom = TOP + PITCH * self.bars.len() as f64;
        let mut svg = Svg::new(bottom + BOTTOM);
        svg.text(16.0, 24.0, "start", "title", &self.title);
        for number in 0..=(high / step).round() as u32 {
            let value = f64::from(number) * step;
            svg.line(at(value), TOP, at(value), bottom, "grid");
            svg.text(at(value), bottom + 18.0, "middle", "tick", &format!("{value:.1}"));
        }
        for (index, (name, value)) in self.bars.iter().enumerate() {
            let top = TOP + PITCH * index as f64 + (PITCH - THICKNESS) / 2.0;
            let baseline = top + THICKNESS - 4.0;
            svg.text(LEFT - 10.0, baseline, "end", "tick", name);
            svg.bar(LEFT, top, at(*value) - LEFT, THICKNESS, COLOURS[0]);
            svg.text(at(*value) + 6.0, baseline, "start", "tick", &format!("{value:.2}"));
        }
        svg.line(at(1.0), TOP - 6.0, at(1.0), bottom, "axis");
        svg.text(at(1.0), TOP - 12.0, "middle", "tick", &self.reference);
        svg.end()
    }
}

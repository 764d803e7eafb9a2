//! Draws the README's chart, in which each figure has a bar for Stentor and one for etcd.

use anyhow::{Context, Result};
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::{Line, SpreadDisplay};

pub(super) const PATH: &str = "docs/images/benchmarks.svg";

/// The image has no background. This grey has a contrast of at least 4 to 1 with white and with GitHub's dark theme.
const TEXT: RGBColor = RGBColor(118, 118, 118);

/// The names and colours of the servers, in the order of [`Line::figures`].
const SERVERS: [(&str, RGBColor); 2] = [
    ("Stentor", RGBColor(47, 129, 247)),
    ("etcd", RGBColor(160, 160, 160)),
];

// Sizes in pixels.
const WIDTH: u32 = 900;
const ROW_HEIGHT: u32 = 48;
const LABEL_WIDTH: u32 = 345;
const BARS_WIDTH: u32 = 350;
const BAR_HEIGHT: i32 = 16;

/// The longer bar of a figure takes this part of [`BARS_WIDTH`], which leaves room for its value.
const LONGEST_BAR: f64 = 0.74;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Returns the chart as SVG. Each line has a scale of its own, since their units differ.
pub(super) fn draw(lines: &[Line<'_>]) -> Result<String> {
    let row_count = lines.len() + 1;
    let size = (WIDTH, ROW_HEIGHT * u32::try_from(row_count)?);

    let mut svg = String::new();
    {
        let image = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        let rows = image.split_evenly((row_count, 1));
        draw_legend(&rows[0])?;
        for (line, row) in lines.iter().zip(&rows[1..]) {
            draw_line(row, line)?;
        }
        image.present()?;
    }
    Ok(svg)
}

fn draw_legend(row: &Area<'_>) -> Result<()> {
    let middle = ROW_HEIGHT.cast_signed() / 2;
    row.draw_text("Shorter bars are better.", &font(), (0, middle))?;

    let (_, legend) = row.split_horizontally(LABEL_WIDTH);
    for ((name, colour), left) in SERVERS.into_iter().zip([0, 110]) {
        let top = middle - BAR_HEIGHT / 2;
        let corners = [(left, top), (left + BAR_HEIGHT, top + BAR_HEIGHT)];
        legend.draw(&Rectangle::new(corners, colour.filled()))?;
        legend.draw_text(name, &font(), (left + BAR_HEIGHT + 6, middle))?;
    }
    Ok(())
}

fn draw_line(row: &Area<'_>, line: &Line<'_>) -> Result<()> {
    let middle = ROW_HEIGHT.cast_signed() / 2;
    let (label, rest) = row.split_horizontally(LABEL_WIDTH);
    let (bars, result) = rest.split_horizontally(BARS_WIDTH);

    let text = line.result().context("a server has no figure")?;
    let bold = ("sans-serif", 18, FontStyle::Bold).into_font();
    let colour = if line.is_stentor_worse() {
        TEXT
    } else {
        SERVERS[0].1
    };
    let bold = bold.color(&colour).pos(font().pos);
    label.draw_text(&line.label, &font(), (0, middle))?;
    result.draw_text(&text, &bold, (0, middle))?;

    let values = line
        .figures
        .map(|figure| figure.map_or(0.0, |figure| figure.value));
    let pixels_per_unit = f64::from(BARS_WIDTH) * LONGEST_BAR / values[0].max(values[1]);
    let texts = line.values(SpreadDisplay::Hidden);
    for (server, top) in [middle - BAR_HEIGHT - 1, middle + 1]
        .into_iter()
        .enumerate()
    {
        let length = (values[server] * pixels_per_unit).round() as i32;
        let corners = [(0, top), (length, top + BAR_HEIGHT)];
        bars.draw(&Rectangle::new(corners, SERVERS[server].1.filled()))?;
        bars.draw_text(&texts[server], &font(), (length + 6, top + BAR_HEIGHT / 2))?;
    }
    Ok(())
}

fn font() -> TextStyle<'static> {
    let font = ("sans-serif", 18).into_font();
    font.color(&TEXT).pos(Pos::new(HPos::Left, VPos::Center))
}

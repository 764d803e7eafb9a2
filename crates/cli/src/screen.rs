//! Output that is redrawn in place on a terminal.

/// Escape sequence that moves the cursor to the top left corner and clears the screen.
const HOME: &str = "\x1b[H\x1b[J";
/// Escape sequence that clears the rest of the line.
const CLEAR_LINE: &str = "\x1b[K";

/// Formats the text for redrawing in place, and truncates long lines so that they don't wrap.
pub(crate) fn redraw_text(text: &[u8], columns: usize) -> String {
    let mut out = HOME.to_owned();
    for line in crate::escape::controls(text).lines() {
        out.push_str(&console::truncate_str(line, columns, ""));
        out.push_str(CLEAR_LINE);
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_are_cut_to_the_terminal_width() {
        assert_eq!(
            redraw_text(b"abcdef\ngh\n", 4),
            "\x1b[H\x1b[Jabcd\x1b[K\ngh\x1b[K\n"
        );
    }
}

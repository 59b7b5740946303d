//! Helpers for terminal text: wrapping, colors, the splitting into words, and the escaping of text that comes from
//! users or servers.

pub use slotkeeper_core::domain::plural;

/// Maximum line width of human-readable output.
pub const WIDTH: usize = 94;

/// A terminal text style. Each discriminant is the ANSI escape code that selects the style.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Style {
    Bold = 1,
    Bad = 31,
    Good = 32,
    Warn = 33,
}

impl Style {
    /// Applies the style to `text` if `color` is set.
    #[must_use]
    pub fn paint(self, color: bool, text: &str) -> String {
        if color { format!("\u{1b}[{}m{text}\u{1b}[0m", self as u8) } else { text.to_owned() }
    }
}

/// Wraps text to `max_width` columns (at least 20). Returns at least one line.
#[must_use]
pub fn wrap(text: &str, max_width: usize) -> Vec<String> {
    // Do not break at hyphens, which occur in ids and flags, or between a number and its percent sign.
    let options = textwrap::Options::new(max_width.max(20)).word_splitter(textwrap::WordSplitter::NoHyphenation);
    let text = text.replace(" %", "\u{a0}%");
    textwrap::wrap(&text, options).iter().map(|line| line.replace('\u{a0}', " ")).collect()
}

/// Escapes control, formatting and bidirectional characters so that untrusted text is safe to print on one line.
#[must_use]
pub fn escape(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut out, c| {
        if is_hidden(c) {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
        out
    })
}

/// Like [`escape`], but preserves newlines.
#[must_use]
pub fn escape_lines(text: &str) -> String {
    text.split('\n').map(escape).collect::<Vec<_>>().join("\n")
}

/// Applies `edit` to the parts of `line` that are not between backticks.
pub(crate) fn outside_code_spans(line: &str, edit: impl Fn(&str) -> String) -> String {
    let parts = line.split('`').enumerate();
    parts.map(|(index, part)| if index % 2 == 0 { edit(part) } else { part.to_owned() }).collect::<Vec<_>>().join("`")
}

/// Returns whether `c` ends a word. Hyphens and underscores do not, because they occur in names.
pub(crate) fn is_separator(c: char) -> bool {
    !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_')
}

/// Returns whether `c` is invisible or changes how other text is shown. Besides control characters, these are the soft
/// hyphen, zero-width characters, line separators, direction marks, the byte order mark, annotation marks and tags.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
        || matches!(c, '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::escape;

    #[test]
    fn escapes_control_and_bidi_characters() {
        assert_eq!(escape("a\u{1b}[31mb\r\n\u{202e}c"), "a\\u{1b}[31mb\\r\\n\\u{202e}c");
        assert_eq!(escape("shard-é {cart:eu}"), "shard-é {cart:eu}");
    }
}

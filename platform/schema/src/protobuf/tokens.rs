//! Splits the text of a `.proto` file or of an option into words, strings and signs, without its comments.
//!
//! Invariant: any text has tokens. Only the parser refuses one.

#[derive(Clone, Copy)]
pub(super) struct Token<'a> {
    pub(super) start: usize,
    pub(super) text: &'a str,
}

impl Token<'_> {
    pub(super) fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// A name or a number, with its dots.
    pub(super) fn is_word(&self) -> bool {
        self.text.starts_with(is_in_word)
    }
}

pub(super) fn tokens(text: &str) -> impl Iterator<Item = Token<'_>> {
    let mut rest = text;
    let all = std::iter::from_fn(move || {
        rest = rest.trim_start();
        let length = match rest.chars().next()? {
            '/' if rest.starts_with("//") => rest.find('\n'),
            '/' if rest.starts_with("/*") => rest[2..].find("*/").map(|at| at + 4),
            quote @ ('"' | '\'') => string_length(rest, quote),
            first if is_in_word(first) => rest.find(|it| !is_in_word(it)),
            sign => Some(sign.len_utf8()),
        };
        let token = Token { start: text.len() - rest.len(), text: &rest[..length.unwrap_or(rest.len())] };
        rest = &text[token.end()..];
        Some(token)
    });
    all.filter(|token| !token.text.starts_with("//") && !token.text.starts_with("/*"))
}

fn is_in_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || matches!(letter, '_' | '.')
}

/// The parser also ends a string with its line.
fn string_length(text: &str, quote: char) -> Option<usize> {
    let mut is_escaped = false;
    for (at, letter) in text.char_indices().skip(1) {
        if letter == '\n' || letter == quote && !is_escaped {
            return Some(at + 1);
        }
        is_escaped = letter == '\\' && !is_escaped;
    }
    None
}

//! Regular expressions that clients choose, in the syntax of RE2 as in Kafka.
//!
//! Invariant: the cost of an expression is known from its text, before it is compiled. Its memory is proportional to
//! its length, and matching a topic's name takes at most [`STEPS_MAX`] steps.
//!
//! The matcher visits a state at most once for each position in the name at which that state can be reached. So a list
//! of names is cheap however long it is, and what follows a `*` is not.

use regex_lite::{Regex, RegexBuilder};

/// The positions in the longest topic name, rounded up.
const POSITIONS: usize = 256;
/// About 20 ms.
const STEPS_MAX: usize = 4 << 20;
const STEP_NANOS: usize = 5;
/// The states that counted repetitions may add to the three of each byte of the expression.
const STATES_FREE: usize = 4096;
/// With the ranges of a class.
const STATE_BYTES_MAX: usize = 256;
const COMPILED_STATE_NANOS: usize = 150;

/// A regular expression that matches whole names.
#[derive(Debug)]
pub struct Pattern {
    regex: Regex,
    size: Size,
}

/// Why an expression is refused, as a sentence for the client.
pub type PatternError = &'static str;

const INVALID: PatternError = "the regular expression is invalid: use the syntax of RE2, without Unicode classes";
const TOO_COSTLY: PatternError = "the regular expression is too costly: use fewer repetitions, or put them last";

impl Pattern {
    pub fn new(text: &str) -> Result<Self, PatternError> {
        let (translated, size) = translate(text)?;
        let regex = RegexBuilder::new(&translated).size_limit((size.states + 16) * STATE_BYTES_MAX).build();
        // Each capture would add two columns to a table that has a row for each state.
        regex.ok().filter(|regex| regex.captures_len() == 1).map(|regex| Self { regex, size }).ok_or(INVALID)
    }

    pub fn is_match(&self, name: &str) -> bool {
        self.regex.is_match(name)
    }

    /// The estimated processor time of [`Pattern::new`], whether or not it succeeds.
    pub fn compile_nanos(text: &str) -> usize {
        translate(text).map_or(0, |(_, size)| size.states).max(text.len()) * COMPILED_STATE_NANOS
    }

    /// The estimated processor time of [`Pattern::is_match`] in the worst case.
    pub fn match_nanos(&self, name: &str) -> usize {
        let positions = name.len() + 1;
        (self.size.steps * positions.div_ceil(POSITIONS)).min(self.size.states * positions) * STEP_NANOS
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Size {
    states: usize,
    /// The sum, over all states, of the positions at which each can be reached.
    steps: usize,
}

/// A prefix of the expression: its size, and the fewest and most characters that match it.
#[derive(Clone, Copy, Default)]
struct Prefix {
    size: Size,
    length_min: usize,
    length_max: usize,
}

impl Prefix {
    /// Passes states that match `length` characters together.
    fn pass(&mut self, states: usize, length: usize) {
        self.size.states += states;
        self.size.steps += states * (self.length_max - self.length_min + 1).min(POSITIONS);
        (self.length_min, self.length_max) = (self.length_min + length, self.length_max + length);
    }

    /// Repeats what began at `start`.
    fn repeat(&mut self, start: Self, length_min: usize, length_max: Option<usize>) {
        let states = (self.size.states - start.size.states + length_max.map_or(2, |_| 1))
            * length_max.unwrap_or(length_min).max(1);
        let length_min = start.length_min + (self.length_min - start.length_min) * length_min;
        let length_max = length_max
            .map_or(usize::MAX, |length_max| start.length_max + (self.length_max - start.length_max) * length_max);
        // Capping the spread keeps the numbers small. It never falls, so that an outer repetition can subtract.
        *self = Self {
            size: start.size,
            length_min,
            length_max: length_max.min(length_min + POSITIONS.max(start.length_max - start.length_min)),
        };
        self.pass(states, 0);
    }

    /// The place after two alternatives, of which this is the later one.
    fn or(self, earlier: Option<Self>) -> Self {
        earlier.map_or(self, |it| Self {
            length_min: self.length_min.min(it.length_min),
            length_max: self.length_max.max(it.length_max),
            ..self
        })
    }
}

/// Rewrites an expression for regex-lite, anchored and without captures, and measures it.
fn translate(text: &str) -> Result<(String, Size), PatternError> {
    let (mut out, mut rest, mut is_quoted) = (String::from(r"\A(?:"), text, false);
    // Where the last atom began. For each open group: where it began, and where its earlier alternatives ended.
    let (mut prefix, mut atom, mut groups) = (Prefix::default(), None, vec![(Prefix::default(), None)]);
    while let Some(first) = rest.chars().next() {
        let (before, mut length) = (prefix, first.len_utf8());
        if rest.starts_with(if is_quoted { r"\E" } else { r"\Q" }) {
            (rest, is_quoted) = (&rest[2..], !is_quoted);
            continue;
        }
        match (Some(first).filter(|_| !is_quoted), repetition(rest)) {
            (Some(_), Some((bytes, length_min, length_max))) => {
                length = bytes + usize::from(rest[bytes..].starts_with('?'));
                prefix.repeat(
                    atom.take()
                        .filter(|_| length_max.is_none_or(|length_max| length_min <= length_max))
                        .ok_or(INVALID)?,
                    length_min,
                    length_max,
                );
                out += &rest[..length];
            }
            (Some('('), None) => {
                let opening;
                (length, opening) = group_opening(rest).ok_or(INVALID)?;
                groups.extend(opening.ends_with(':').then_some((prefix, None)));
                prefix.pass(1, 0);
                (out, atom) = (out + opening, None);
            }
            (Some('|'), None) => {
                let (start, ended) = groups.last_mut().expect("the outermost regex group is never popped");
                *ended = Some(prefix.or(*ended));
                prefix = Prefix { size: prefix.size, ..*start };
                prefix.pass(2, 0);
                (out, atom) = (out + "|", None);
            }
            (Some(')'), None) => {
                let (start, ended) = groups.pop().filter(|_| !groups.is_empty()).ok_or(INVALID)?;
                (prefix, out, atom) = (prefix.or(ended), out + ")", Some(start));
            }
            (Some('[' | '\\' | '.' | '^' | '$'), None) => {
                length = atom_length(rest).ok_or(INVALID)?;
                let is_assertion = ["^", "$", r"\A", r"\z", r"\b", r"\B"].contains(&&rest[..length]);
                prefix.pass(1 + length / 16, usize::from(!is_assertion));
                // In RE2, a hyphen after a class such as `\w` is a character.
                let escape = |text: String, class| text.replace(&format!(r"\{class}-"), &format!(r"\{class}\-"));
                let text = rest[..length].replace(r"\\", r"\x5c");
                out += &if text.contains('-') { "dDsSwW".chars().fold(text, escape) } else { text };
                atom = Some(before);
            }
            _ => {
                prefix.pass(1, 1);
                // In RE2 these two are characters, and in regex-lite they are assertions if escaped.
                out.extend((first.is_ascii_punctuation() && !"<>".contains(first)).then_some('\\'));
                out.push(first);
                atom = Some(before);
            }
        }
        if prefix.size.states > STATES_FREE + 3 * text.len() || prefix.size.steps > STEPS_MAX {
            return Err(TOO_COSTLY);
        }
        rest = &rest[length..];
    }
    if groups.len() == 1 { Ok((out + r")\z", prefix.size)) } else { Err(INVALID) }
}

/// The length and the counts of the repetition that `text` begins with. A `{` without counts is a character.
fn repetition(text: &str) -> Option<(usize, usize, Option<usize>)> {
    match text.as_bytes()[0] {
        b'*' => Some((1, 0, None)),
        b'+' => Some((1, 1, None)),
        b'?' => Some((1, 0, Some(1))),
        b'{' => {
            let rest = text[1..].trim_start_matches(|it: char| it.is_ascii_digit() || it == ',').strip_prefix('}')?;
            let counts = &text[1..text.len() - rest.len() - 1];
            let (length_min, length_max) = counts.split_once(',').unwrap_or((counts, counts));
            let count = |digits: &str| digits.parse::<u32>().ok().map(|count| count as usize);
            Some((
                counts.len() + 2,
                count(length_min)?,
                if length_max.is_empty() { None } else { Some(count(length_max)?) },
            ))
        }
        _ => None,
    }
}

/// The length of `(`, `(?P<name>`, `(?flags:` or `(?flags)`, and what replaces it.
fn group_opening(text: &str) -> Option<(usize, &str)> {
    let Some(rest) = text.strip_prefix("(?") else { return Some((1, "(?:")) };
    if let Some(name) = rest.strip_prefix("P<").or_else(|| rest.strip_prefix('<')) {
        let rest = name.trim_start_matches(|it: char| it.is_ascii_alphanumeric() || it == '_').strip_prefix('>')?;
        return Some((text.len() - rest.len(), "(?:"));
    }
    let length = text.len() - rest.trim_start_matches(['i', 'm', 's', 'U', '-']).strip_prefix([':', ')'])?.len();
    Some((length, &text[..length]))
}

/// The length of the class, the escape or the character that `text` begins with.
fn atom_length(text: &str) -> Option<usize> {
    let escaped = |text: &str| match text.as_bytes() {
        [b'\\', b'x', b'{', ..] => Some(text.find('}')? + 1),
        [b'\\', b'x', ..] => text.get(..4).map(str::len),
        // RE2 has no such escapes, and regex-lite would read more than one character.
        [b'\\', b'u' | b'U', ..] => None,
        [b'\\', ..] => text.get(..2).map(str::len),
        [b'[', b':', ..] => Some(text.find(":]")? + 2),
        _ => text.chars().next().map(char::len_utf8),
    };
    let Some(class) = text.strip_prefix("[^").or_else(|| text.strip_prefix('[')) else { return escaped(text) };
    // The first member of a class may be `]`.
    let mut rest = &class[escaped(class)?..];
    while !rest.starts_with(']') {
        rest = &rest[escaped(rest)?..];
    }
    Some(text.len() - rest.len() + 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn expressions_mean_what_they_do_in_re2() {
        for (text, matching, other) in [
            (r"^\Qshop.orders\E.*", "shop.orders-eu", "shop-orders"),
            (r"\Qa(*\\E+", r"a(*\\", "a"),
            (r"a|\Q)|b", ")|b", "b"),
            (r"(?P<x>a)(?<y>b)(?i)c{2,}?", "abcC", "Abcc"),
            (r"[](][[:digit:]\]]\x41\x{42}", "(]AB", "?]AB"),
            (r"[\w-.]+[\\d-f]", "a-b.e", "a-"),
            ("a{,2}<{x}>", "a{,2}<{x}>", "aa"),
            ("(?m)é.$", "éü", "éü\nb"),
        ] {
            let pattern = Pattern::new(text).expect(text);
            assert!(pattern.is_match(matching) && !pattern.is_match(other), "{text}");
        }
        for text in ["a)|(b", "(", "[a", "a**", "*", "a{2,1}", "(?x)a", "(?=a)", "(?<=a)", "\\", r"\E"] {
            assert_eq!(Pattern::new(text).err(), Some(INVALID), "{text}");
        }
    }

    #[test]
    fn a_list_of_names_is_cheap_and_repetitions_are_bounded() {
        let names = |count| (0..count).map(|n| format!("tenant-{n:04}.order-events")).collect::<Vec<_>>().join("|");
        let list = Pattern::new(&format!(r"(prod|staging)\.({}).*", names(1200))).unwrap();
        assert!(list.is_match("prod.tenant-1199.order-events-2") && list.match_nanos(&"a".repeat(249)) < 1_000_000);
        for (text, count) in
            [(r"^.*\.public\.customer_table_100", 300), (r"^t\.[a-z0-9]{1,32}\..*", 100), (r"[a-zA-Z0-9._-]{1,255}", 3)]
        {
            assert!(Pattern::new(&vec![format!("({text})"); count].join("|")).is_ok(), "{text}");
        }
        for text in ["((a?){1000}){1000}", "((){4294967295}){4294967295}", &".*".repeat(16_000)] {
            assert_eq!(Pattern::new(text).err(), Some(TOO_COSTLY));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn the_translation_keeps_the_meaning(
            text in r"([ab.^$|()]|\[\^?[a(|]\]|\\[.(d]|[ab)](\*|\+|\?|\{2\}|\{0\}|\{1,3\})|\(a\|\)){0,9}",
            name in "[ab(]{0,4}",
        ) {
            let expected = Regex::new(&text).and_then(|_| Regex::new(&format!("^(?:{text})$"))).ok();
            prop_assert_eq!(Pattern::new(&text).ok().map(|it| it.is_match(&name)), expected.map(|it| it.is_match(&name)));
        }

        #[test]
        fn no_text_causes_a_panic(text in r"[\\QEx(){}\[\]:^|*?,09é<>]{0,16}") {
            drop(Pattern::new(&text));
        }
    }
}

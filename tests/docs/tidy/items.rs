//! Splits Rust source into items, also within `impl`, `trait` and `record!`.
//!
//! Invariant: an item's tokens do not depend on layout, comments, visibility, lint attributes or the wording of messages.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

const KINDS: [&str; 11] =
    ["fn", "struct", "enum", "impl", "trait", "mod", "use", "type", "macro_rules", "const", "static"];
/// Attributes and derives that affect an encoding. All others are dropped.
const ATTRIBUTES: [&str; 3] = ["serde", "prost", "repr"];
const DERIVES: [&str; 4] = ["Serialize", "Message", "Enumeration", "Oneof"];

#[derive(Debug)]
pub(super) struct Item {
    /// One of [`KINDS`], or `!` for the call of a macro.
    pub(super) kind: &'static str,
    /// The type of its `impl`, its trait, `record`, or nothing.
    pub(super) owner: String,
    pub(super) name: String,
    pub(super) tokens: Vec<String>,
}

/// All items outside of tests.
pub(super) fn parse(source: &str) -> Vec<Item> {
    let mut items = Vec::new();
    split(source.parse().expect("a source file consists of tokens"), "", &mut items);
    items
}

fn split(stream: TokenStream, owner: &str, items: &mut Vec<Item>) {
    let (mut trees, mut head) = (Vec::new(), Vec::new());
    for tree in stream {
        let body = match &tree {
            TokenTree::Group(group) => (group.delimiter() == Delimiter::Brace).then(|| group.stream()),
            other => {
                head.push(other.to_string());
                None
            }
        };
        trees.push(tree);
        let has_semicolon = head.last().is_some_and(|it| it == ";");
        if !has_semicolon && body.is_none() {
            continue;
        }
        // `const fn` is a function.
        let is_kind = |pair: &&[String]| KINDS.contains(&&*pair[0]) && pair[1] != "fn";
        let kind = head.windows(2).find(is_kind).and_then(|pair| KINDS.into_iter().find(|kind| *kind == pair[0]));
        let kind = kind.unwrap_or("!");
        if !has_semicolon && matches!(kind, "const" | "static" | "use") {
            continue;
        }
        let (trees, name) = (std::mem::take(&mut trees), name(kind, &head));
        head.clear();
        let is_test = |tree: &TokenTree| matches!(tree, TokenTree::Group(it) if it.delimiter() == Delimiter::Bracket && it.to_string() == "[cfg (test)]");
        match (kind, body) {
            _ if trees.iter().any(is_test) => {}
            ("impl" | "trait" | "mod", Some(body)) => split(body, &name, items),
            ("!", Some(body)) if name == "record" => split(body, &name, items),
            ("use" | "mod", _) => {}
            _ => items.push(Item { kind, owner: owner.to_owned(), name, tokens: flatten(trees) }),
        }
    }
}

/// `head` has the item's tokens outside of brackets.
fn name(kind: &str, head: &[String]) -> String {
    let (mut depth, mut words) = (0, Vec::new());
    for token in head.iter().take_while(|it| *it != "where") {
        depth += i32::from(token == "<") - i32::from(token == ">" && depth > 0);
        words.extend((depth == 0 && token.starts_with(|it: char| it.is_alphabetic() || it == '_')).then_some(token));
    }
    let name = match kind {
        "impl" | "!" => words.last(),
        _ => words.iter().skip_while(|word| **word != kind).nth(1),
    };
    name.map_or_else(String::new, |name| (*name).clone())
}

fn flatten(trees: impl IntoIterator<Item = TokenTree>) -> Vec<String> {
    let mut tokens = Vec::<String>::new();
    let mut follows_pub = false;
    for tree in trees {
        let is_visibility = std::mem::replace(&mut follows_pub, matches!(&tree, TokenTree::Ident(it) if it == "pub"));
        let TokenTree::Group(group) = tree else {
            let token = tree.to_string();
            // SQL and `name=value` words are no messages.
            let is_message = token.starts_with('"') && token.contains(' ') && !token.contains(['=', '_']);
            let is_inner_attribute = token == "!" && tokens.last().is_some_and(|it| it == "#");
            tokens.extend((!follows_pub && !is_message && !is_inner_attribute).then_some(token));
            continue;
        };
        let mut inner = flatten(group.stream());
        inner.pop_if(|last| last == ",");
        if tokens.pop_if(|last| last == "#").is_some() {
            let is_kept = inner.first().is_some_and(|name| ATTRIBUTES.contains(&&**name));
            tokens.extend(inner.into_iter().filter(|it| is_kept || DERIVES.contains(&&**it)));
        } else if !(is_visibility && inner.first().is_some_and(|it| ["crate", "super", "in"].contains(&&**it))) {
            let [open, close] = match group.delimiter() {
                Delimiter::Brace => ["{", "}"],
                Delimiter::Bracket => ["[", "]"],
                Delimiter::Parenthesis | Delimiter::None => ["(", ")"],
            };
            tokens.extend([open.to_owned()].into_iter().chain(inner).chain([close.to_owned()]));
        }
    }
    tokens
}

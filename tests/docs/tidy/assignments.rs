//! Refuses statements that assign several unrelated things at once, by a tuple on each side.
//!
//! Taking apart a tuple that a function returns is allowed, and so is a swap.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::{assert_none, rust_files};

/// The directories in which each statement assigns one thing.
const WRITTEN_OUT: &[&str] = &["core/src/storage/tier", "platform/connect", "platform/registry", "platform/streams"];

/// The parts of a tuple, sorted. `None` for any other token.
fn parts(tree: &TokenTree) -> Option<Vec<String>> {
    let TokenTree::Group(group) = tree else { return None };
    let trees = Vec::from_iter(group.stream());
    let text = |part: &[TokenTree]| TokenStream::from_iter(part.to_vec()).to_string();
    let mut parts = Vec::from_iter(trees.split(|tree| is_mark(tree, ',')).map(text));
    parts.sort();
    (group.delimiter() == Delimiter::Parenthesis && parts.len() > 1).then_some(parts)
}

fn is_mark(tree: &TokenTree, mark: char) -> bool {
    matches!(tree, TokenTree::Punct(punct) if punct.as_char() == mark)
}

fn tuple_assignments(code: TokenStream) -> Vec<String> {
    let trees = Vec::from_iter(code);
    let mut found = Vec::new();
    for statement in trees.split(|tree| is_mark(tree, ';') || is_mark(tree, ',')) {
        let (left, equals, right) = match statement {
            // The second tuple is a type.
            [.., left, colon, _, equals, right] if is_mark(colon, ':') => (left, equals, right),
            [.., left, equals, right] => (left, equals, right),
            _ => continue,
        };
        if is_mark(equals, '=') && parts(left).zip(parts(right)).is_some_and(|(left, right)| left != right) {
            found.push(format!("{left} = {right}"));
        }
    }
    for tree in trees {
        if let TokenTree::Group(group) = tree {
            found.extend(tuple_assignments(group.stream()));
        }
    }
    found
}

#[test]
fn each_statement_assigns_one_thing() {
    let mut found = Vec::new();
    for file in rust_files().iter().filter(|file| file.is_below_any(WRITTEN_OUT)) {
        let assignments = tuple_assignments(file.text.parse().unwrap());
        found.extend(assignments.iter().map(|text| format!("{}: {text}", file.path.display())));
    }
    assert_none("statements assign several things; write one for each", &found);
}

#[test]
fn swaps_patterns_and_returned_tuples_are_allowed() {
    let count = |code: &str| tuple_assignments(code.parse().unwrap()).len();
    assert_eq!(count("fn f() { let (a, b) = (1, 2); let (c, d): (u8, u8) = (1, 2); (a, b) = (c, d) }"), 3);
    assert_eq!(count("(a, b) = (b, a); let (a, b) = f(1, 2); let c: (u8, u8) = (1, 2); (a, b) == (1, 2);"), 0);
    assert_eq!(count("if let (Some(a), 0) = (b, c) {} let (Some(a), 0) = (b, c) else { return };"), 0);
}

//! Finds the places in Rust source that can be mutated, and draws a sample of them.
//!
//! Invariant: every place is equally likely, and none is judged by what it does. A switch is evaluated only where it
//! would change a value or skip a statement, so a run that does not reach it is the same with and without the mutant.

use std::{collections::BTreeSet, ops::Range};

use kauri_sim::rng::Rng;
use syn::{
    Attribute, BinOp, Expr, Lit, Meta, Stmt,
    spanned::Spanned,
    visit::{self, Visit},
};

use super::{Edit, Failed, Mutant, SWITCH, SourceCopy};

/// One possible mutation.
struct Candidate<'a> {
    path: &'a str,
    file: &'a str,
    bytes: Range<usize>,
    replacement: String,
    description: String,
}

/// Draws up to `count` mutants from the files whose paths begin with one of `prefixes`. Also returns the number of
/// places. None is on the lines of a mutant in `taken`.
pub(in crate::command) fn draw(
    source: &SourceCopy,
    prefixes: &[String],
    seed: u64,
    count: usize,
    taken: &[Mutant],
) -> Result<(Vec<Mutant>, usize), Failed> {
    let mut candidates = Vec::new();
    if let Some(prefix) = prefixes.iter().find(|prefix| source.rust_files(prefix).next().is_none()) {
        return Err(Failed::Usage(format!("the source has no Rust file in {prefix}; name a path such as core/log")));
    }
    let files = prefixes.iter().flat_map(|prefix| source.rust_files(prefix));
    // Prefixes may overlap.
    let mut seen = BTreeSet::new();
    for (path, file) in files.filter(|(path, _)| is_product(path) && seen.insert(*path)) {
        let parsed = syn::parse_file(file).map_err(|error| Failed::Usage(format!("{path}: {error}")))?;
        Finder { path, file, candidates: &mut candidates }.visit_file(&parsed);
    }
    Rng::new(seed, "mutants", 0, 0).shuffle(&mut candidates);
    let mut copy = source.with(taken, &BTreeSet::new())?;
    let mut mutants = Vec::new();
    for candidate in &candidates {
        if mutants.len() == count {
            break;
        }
        // A place on the lines of an earlier one no longer fits.
        let mutant = candidate.mutant(format!("{seed}-{:03}", mutants.len()));
        if copy.apply(&mutant, SWITCH).is_ok() {
            mutants.push(mutant);
        }
    }
    Ok((mutants, candidates.len()))
}

fn is_product(path: &str) -> bool {
    let is_test = |name: &str| name.trim_end_matches(".rs").ends_with("tests") || name.starts_with("testing");
    path.contains("src/") && !path.split('/').any(is_test)
}

impl Candidate<'_> {
    fn mutant(&self, name: String) -> Mutant {
        let Self { path, file, bytes, .. } = self;
        let line_start = |at: usize| file[..at].rfind('\n').map_or(0, |newline| newline + 1);
        let line_end = |at: usize| file[at..].find('\n').map_or(file.len(), |length| at + length);
        let (mut start, end) = (line_start(bytes.start), line_end(bytes.end));
        while start > 0 && file.matches(&file[start..end]).count() > 1 {
            start = line_start(start - 1);
        }
        let replacement = format!("{}{}{}", &file[start..bytes.start], self.replacement, &file[bytes.end..end]);
        let line = file[..bytes.start].matches('\n').count() + 1;
        let edit = Edit { path: (*path).to_owned(), text: file[start..end].to_owned(), replacement };
        Mutant {
            name,
            description: format!("{path}:{line}: {}", self.description),
            group: None,
            test: None,
            fails_with: None,
            edits: vec![edit],
        }
    }
}

/// Visits the code that runs in a node. It leaves out tests, the simulator's own assertions, the arguments of macros,
/// and whatever is evaluated at compile time.
struct Finder<'a, 'b> {
    path: &'a str,
    file: &'a str,
    candidates: &'b mut Vec<Candidate<'a>>,
}

impl<'a> Finder<'a, '_> {
    fn text(&self, code: &impl Spanned) -> &'a str {
        &self.file[code.span().byte_range()]
    }

    fn add(&mut self, code: &impl Spanned, replacement: String, change: &str) {
        let words: Vec<&str> = self.text(code).split_whitespace().collect();
        let (description, bytes) = (format!("`{}` {change}", words.join(" ")), code.span().byte_range());
        self.candidates.push(Candidate { path: self.path, file: self.file, bytes, replacement, description });
    }

    /// Makes a condition always true or always false.
    fn force(&mut self, condition: &Expr, to: bool) {
        if !binds(condition) {
            let switch = if to { format!("|| {SWITCH}") } else { format!("&& !{SWITCH}") };
            self.add(condition, format!("(({}) {switch})", self.text(condition)), &format!("is always {to}"));
        }
    }

    fn binary(&mut self, whole: &syn::ExprBinary) {
        let (left, operator, right) = (self.text(&whole.left), self.text(&whole.op), self.text(&whole.right));
        match whole.op {
            BinOp::Lt(_) | BinOp::Le(_) | BinOp::Gt(_) | BinOp::Ge(_) => {
                let other = operator.strip_suffix('=').map_or_else(|| format!("{operator}="), str::to_owned);
                let compared = format!("(*l {operator} *r) != (*l == *r && {SWITCH})");
                let replacement = format!("(match (&({left}), &({right})) {{ (l, r) => {compared} }})");
                self.add(whole, replacement, &format!("compares with {other}"));
            }
            BinOp::Eq(_) | BinOp::Ne(_) => {
                self.add(whole, format!("(({}) != {SWITCH})", self.text(whole)), "is negated");
            }
            // One term has no effect. A chain of terms is split further when it is visited.
            BinOp::And(_) | BinOp::Or(_) => {
                for term in [&*whole.left, &*whole.right] {
                    if !matches!(term, Expr::Binary(inner) if self.text(&inner.op) == operator) {
                        self.force(term, operator == "&&");
                    }
                }
            }
            _ => {}
        }
    }
}

/// Whether a condition contains a `let`, which cannot stand in parentheses.
fn binds(condition: &Expr) -> bool {
    match condition {
        Expr::Let(_) => true,
        Expr::Binary(terms) => binds(&terms.left) || binds(&terms.right),
        _ => false,
    }
}

fn is_conditional(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| matches!(&attribute.meta, Meta::List(list) if list.path.is_ident("cfg")))
}

fn runs_in_a_node(attributes: &[Attribute], signature: &syn::Signature) -> bool {
    !is_conditional(attributes) && signature.constness.is_none() && signature.ident != "assert_invariants"
}

impl<'ast> Visit<'ast> for Finder<'_, '_> {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        match item {
            syn::Item::Fn(item) if runs_in_a_node(&item.attrs, &item.sig) => self.visit_block(&item.block),
            syn::Item::Impl(item) if !is_conditional(&item.attrs) => visit::visit_item_impl(self, item),
            syn::Item::Mod(item) if !is_conditional(&item.attrs) => visit::visit_item_mod(self, item),
            syn::Item::Trait(item) => visit::visit_item_trait(self, item),
            _ => {}
        }
    }

    fn visit_impl_item(&mut self, item: &'ast syn::ImplItem) {
        if let syn::ImplItem::Fn(item) = item
            && runs_in_a_node(&item.attrs, &item.sig)
        {
            self.visit_block(&item.block);
        }
    }

    fn visit_pat(&mut self, _: &'ast syn::Pat) {}

    fn visit_generic_argument(&mut self, _: &'ast syn::GenericArgument) {}

    fn visit_type(&mut self, _: &'ast syn::Type) {}

    fn visit_stmt(&mut self, statement: &'ast Stmt) {
        if self.text(statement).starts_with("#[") {
            return;
        }
        if let Stmt::Expr(
            Expr::Assign(_) | Expr::Binary(_) | Expr::Call(_) | Expr::MethodCall(_) | Expr::Try(_),
            Some(_),
        ) = statement
        {
            self.add(statement, format!("if !{SWITCH} {{ {} }}", self.text(statement)), "is dropped");
        }
        visit::visit_stmt(self, statement);
    }

    fn visit_expr(&mut self, expression: &'ast Expr) {
        match expression {
            Expr::Binary(binary) => self.binary(binary),
            Expr::If(branch) => [true, false].into_iter().for_each(|to| self.force(&branch.cond, to)),
            Expr::Lit(syn::ExprLit { lit: Lit::Int(number), .. }) => {
                if let Ok(value) = number.base10_parse::<u64>() {
                    // Going down keeps a mask or a maximum within its type.
                    let other = format!("{}{}", value.checked_sub(1).unwrap_or(1), number.suffix());
                    let replacement = format!("(if {SWITCH} {{ {other} }} else {{ {number} }})");
                    self.add(number, replacement, &format!("becomes {other}"));
                }
            }
            Expr::Const(_) | Expr::Repeat(_) => return,
            _ => {}
        }
        visit::visit_expr(self, expression);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(file: &str) -> Vec<String> {
        let mut candidates = Vec::new();
        Finder { path: "src/a.rs", file, candidates: &mut candidates }.visit_file(&syn::parse_file(file).unwrap());
        for candidate in &candidates {
            let mut copy = SourceCopy::of("src/a.rs", file);
            copy.apply(&candidate.mutant(String::new()), "on()").unwrap();
            syn::parse_file(copy.rust_files("").next().unwrap().1).unwrap();
        }
        candidates.into_iter().map(|candidate| candidate.description).collect()
    }

    #[test]
    fn comparisons_conditions_statements_and_constants_are_candidates() {
        let expected = [
            "`a < 2 || é` is always true",
            "`a < 2 || é` is always false",
            "`a < 2` is always false",
            "`é` is always false",
            "`a < 2` compares with <=",
            "`2` becomes 1",
            "`sync();` is dropped",
            "`sync();` is dropped",
            "`b != c` is always true",
            "`b != c` is negated",
        ];
        let file = "fn f() {\n if a < 2 || é {\n sync();\n sync();\n }\n if let Some(1) = x && b != c {}\n}";
        assert_eq!(candidates(file), expected);
    }

    #[test]
    fn tests_assertions_and_constants_are_left_out() {
        let file = "const A: u8 = 1; const fn b() -> u8 { 1 } fn assert_invariants() { c(); } \
            fn d() { assert!(1 < 2); } #[cfg(test)] mod tests { fn e() { f(); } }";
        assert_eq!(candidates(file), [""; 0]);
        assert!(is_product("core/log/src/wal/mod.rs") && !is_product("core/log/src/tests/ring.rs"));
    }

    #[test]
    fn a_seed_always_draws_the_same_sample() {
        let file: String = (0..50).map(|number| format!("fn f{number}() {{ g(); }}\n")).collect();
        let sample = |seed| {
            let (mutants, _) = draw(&SourceCopy::of("src/a.rs", &file), &["src".into()], seed, 5, &[]).unwrap();
            mutants.into_iter().map(|mutant| mutant.description).collect::<Vec<_>>()
        };
        assert_eq!((sample(1).len(), sample(1)), (5, sample(1)));
        assert_ne!(sample(1), sample(2));
    }
}

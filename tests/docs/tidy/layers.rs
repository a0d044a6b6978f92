//! Which module of the core may use which.

use super::files::File;

/// The layers, highest first. A module may use modules of lower layers. Only modules outside core/src may also use
/// others of the same layer, because within core/src that would allow dependency cycles.
const LAYERS: &[&[&str]] = &[
    &["shard", "disaster_recovery"],
    &["api", "startup"],
    &["status"],
    &["broker"],
    &["leadership", "controller", "coordinators", "share_groups", "cuts", "repair", "requests"],
    &["storage", "cluster"],
    &["replicas"],
    &["process"],
    &["waits", "network"],
    &["session"],
    &["partition", "coordinator"],
    &["metadata", "participant", "pattern"],
    &["replication"],
    &["command"],
    &["codec"],
    &["log"],
    &["config", "io", "limits", "coverage", "metrics", "resources", "rng", "security", "fair_limits", "time", "ids"],
];

/// `path: uses module`, for each use of a module of a higher layer.
pub(super) fn violations(files: &[File]) -> Vec<String> {
    let mut found = Vec::new();
    for file in files.iter().filter(|file| !file.is_test()) {
        let module = file.path.iter().skip_while(|part| *part != "src").nth(1).expect("src/MODULE").to_string_lossy();
        let module = module.trim_end_matches(".rs");
        if module == "lib" {
            continue;
        }
        let Some(own) = layer(module) else {
            found.push(format!("{}: module {module} belongs to no layer", file.path.display()));
            continue;
        };
        let code: Vec<&str> = file.code().map(|(_, line)| line).collect();
        for used in used_modules(&code.join("\n")) {
            match layer(&used) {
                Some(layer) if layer > own || used == module || layer == own && !file.is_below("core/src") => {}
                Some(_) => found.push(format!("{}: {module} uses {used}", file.path.display())),
                None => found.push(format!("{}: uses {used}, which belongs to no layer", file.path.display())),
            }
        }
    }
    found
}

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&module))
}

/// The names that follow `crate::`, alone or in braces.
fn used_modules(code: &str) -> Vec<String> {
    let mut used = Vec::new();
    for (index, matched) in code.match_indices("crate::") {
        let rest = &code[index + matched.len()..];
        match rest.strip_prefix('{') {
            Some(list) => used.extend(list_heads(list)),
            None => used.extend(name(rest)),
        }
    }
    used
}

/// The first path segment of each item in a `use` list. `list` starts just after the opening brace.
fn list_heads(list: &str) -> Vec<String> {
    let mut heads = Vec::new();
    let mut depth = 0;
    let mut item = String::new();
    for letter in list.chars() {
        match letter {
            '}' if depth == 0 => break,
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => heads.extend(name(&std::mem::take(&mut item))),
            _ if depth == 0 => item.push(letter),
            _ => {}
        }
    }
    heads.extend(name(&item));
    heads
}

fn name(text: &str) -> Option<String> {
    let text = text.trim_start();
    let end = text.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(text.len());
    (end > 0).then(|| text[..end].to_owned())
}

#[test]
fn names_of_modules_are_found_wherever_they_are_used() {
    let code = "use crate::{\n    ids::{A, B},\n    log::read::C,\n    time::Now,\n};\ncrate::limits::X; pub(crate) fn";
    assert_eq!(used_modules(code), ["ids", "log", "time", "limits"]);
}

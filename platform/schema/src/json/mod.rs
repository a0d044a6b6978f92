//! A JSON Schema as a graph of its subschemas, and the check of documents against it.
//!
//! Invariant: a `$ref` leads only into the schema and its references. Every cycle of the graph goes into a part of the
//! document, and boundedly many subschemas apply to one part.

mod spelling;

use std::{collections::BTreeMap, sync::OnceLock};

use jsonschema::{Draft, PatternOptions, Validator, uri};
use referencing::Registry;
use serde_json::{Map, Value as Json};

use crate::{
    DEPTH_MAX, NAME_BYTES_MAX, Value,
    error::brief,
    schema::{children, depth, parse_json, too_deep, with_stack},
};

/// The address of a schema without an `$id`.
const BASE: &str = "registry:///_schema";
/// The subschemas that apply to one part of a document, counted once for each way that leads to them.
const APPLIED_MAX: usize = 10_000;
/// The subschemas that the check of one document may be within at once.
const CHECK_DEPTH_MAX: usize = 512;
/// Each takes up to [`PATTERN_BYTES_MAX`] when it is compiled.
const PATTERNS_MAX: usize = 500;
const PATTERN_BYTES_MAX: usize = 512 << 10;
/// For a [`Pattern`], which the registry compiles for its callers.
const SMALL_PATTERN_BYTES_MAX: usize = 64 << 10;
/// The constraints of the drafts themselves, to which a schema may refer.
const META_SCHEMAS_BYTES: usize = 16 << 10;

/// Keywords whose subschemas apply to the same part of the document.
const IN_PLACE: &str =
    "$ref $dynamicRef $recursiveRef allOf anyOf oneOf not if then else dependencies dependentSchemas";
/// Keywords whose subschemas apply to its members or items.
const INWARDS: &str = "properties patternProperties additionalProperties unevaluatedProperties propertyNames items \
                       prefixItems additionalItems unevaluatedItems contains";
const BY_NAME: &str = "properties patternProperties dependencies dependentSchemas";
const CONSTRAINTS: &str = "type enum const format multipleOf minimum maximum exclusiveMinimum exclusiveMaximum minLength \
                           maxLength pattern contentEncoding contentMediaType minItems maxItems uniqueItems minContains \
                           maxContains minProperties maxProperties required dependentRequired";

/// The positions of the schemas `true` and `false` in every graph.
pub const ANYTHING: usize = 0;
pub const NOTHING: usize = 1;

#[derive(Debug)]
pub struct Document {
    pub nodes: Vec<Node>,
    pub root: usize,
    /// Why the schema is not valid here. Its records are read, but the graph says nothing, and none is written.
    pub flaw: Option<String>,
    /// The references and then the schema itself, with their addresses.
    resources: Vec<(String, Json)>,
    /// The longest chain of subschemas that apply to one part of a document.
    chain: usize,
    validator: OnceLock<Result<Validator, String>>,
}

/// A subschema. Keywords that its draft ignores are left out, and those of old drafts have their present form.
#[derive(Debug, Default)]
pub struct Node {
    pub constraints: Map<String, Json>,
    /// By keyword: each subschema with its name or its index, which is empty for a single one. Names are sorted.
    pub parts: Vec<(&'static str, Vec<(String, usize)>)>,
    /// `title`, and those that begin with `connect.`.
    pub annotations: Map<String, Json>,
    pub has_default: bool,
    /// The work of one pass over its keywords, in words of eight bytes.
    pub size: usize,
}

impl Node {
    pub fn all(&self, keyword: &str) -> &[(String, usize)] {
        self.parts.iter().find(|(found, _)| *found == keyword).map_or(&[], |(_, parts)| parts)
    }

    pub fn one(&self, keyword: &str) -> Option<usize> {
        self.all(keyword).first().map(|(_, at)| *at)
    }

    /// A constraint, or null.
    pub fn get(&self, keyword: &str) -> &Json {
        self.constraints.get(keyword).unwrap_or(&Json::Null)
    }
}

/// A regular expression of `patternProperties`.
#[derive(Debug)]
pub struct Pattern(Validator);

impl Pattern {
    /// `None` if it is large, or cannot be matched in linear time.
    pub fn new(pattern: &str) -> Option<Self> {
        if pattern.len() > NAME_BYTES_MAX {
            return None;
        }
        let limits =
            PatternOptions::regex().size_limit(SMALL_PATTERN_BYTES_MAX).dfa_size_limit(SMALL_PATTERN_BYTES_MAX);
        let options = jsonschema::options().offline().with_pattern_options(limits);
        with_stack(|| options.build(&serde_json::json!({"pattern": pattern})).ok().map(Self))
    }

    pub fn matches(&self, name: &str) -> bool {
        self.0.is_valid(&Json::from(name))
    }
}

impl Document {
    pub(crate) fn parse(text: &str, used: &[(&str, &str)]) -> Result<Self, String> {
        let own = parse_json(text)?;
        // Another registry may have taken it, and JSON is read without its schema.
        Ok(Self::resolve(own, text, used).unwrap_or_else(|why| Self {
            nodes: constant_nodes(),
            root: ANYTHING,
            flaw: Some(why),
            resources: Vec::new(),
            chain: 0,
            validator: OnceLock::new(),
        }))
    }

    fn resolve(mut own: Json, text: &str, used: &[(&str, &str)]) -> Result<Self, String> {
        spelling::correct(&mut own, used);
        let join = |base: &str, name: &str| {
            let address = uri::resolve_against(&uri::from_str(base)?.borrow(), &spelling::escape(name))?;
            Ok::<_, referencing::Error>(address.as_str().trim_end_matches('#').to_owned())
        };
        // A name is relative to the schema that uses it. Each of those comes after its references.
        let (mut resources, mut users) = (Vec::new(), vec![(BASE.to_owned(), own, text)]);
        for (name, text) in used.iter().rev() {
            let mut json = parse_json(text)?;
            spelling::correct(&mut json, used);
            let (base, user, _) =
                users.iter().find(|(.., text)| text.contains(&format!("\"{name}"))).unwrap_or(&users[0]);
            let base = join(base, user.get("$id").or(user.get("id")).and_then(Json::as_str).unwrap_or_default());
            let address = base.and_then(|base| join(&base, name)).map_err(brief)?;
            users.push((address, json, text));
        }
        for (address, json, _) in users.into_iter().rev() {
            check_addresses(&json, address.len())?;
            let checked = match draft_of(&json, Draft::Draft7) {
                Draft::Draft4 => jsonschema::draft4::meta::validate(&json),
                Draft::Draft6 => jsonschema::draft6::meta::validate(&json),
                Draft::Draft201909 => jsonschema::draft201909::meta::validate(&json),
                Draft::Draft202012 => jsonschema::draft202012::meta::validate(&json),
                _ => jsonschema::draft7::meta::validate(&json),
            };
            checked.map_err(|error| brief(format!("at #{}: {error}", error.instance_path())))?;
            resources.push((address, json));
        }
        let bytes = resources.iter().map(|(_, json)| json.to_string().len()).sum::<usize>();
        let (nodes, root) = graph(&registry(&resources)?, bytes + bytes / 2 + META_SCHEMAS_BYTES).map_err(brief)?;
        let (mut sizes, mut chain) = (vec![None; nodes.len()], 0);
        for at in 0..nodes.len() {
            chain = chain.max(applied(&nodes, at, 0, &mut sizes)?.1);
        }
        Ok(Self { nodes, root, flaw: None, resources, chain, validator: OnceLock::new() })
    }

    pub(crate) fn write(&self, value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
        let start = out.len();
        value.write_json(out);
        let json = parse_json(str::from_utf8(&out[start..]).expect("JSON is UTF-8"))?;
        if (1 + depth(&json)) * self.chain > CHECK_DEPTH_MAX {
            return Err("it is nested too deeply to be checked against this schema".to_owned());
        }
        let validator = self.validator.get_or_init(|| self.compile()).as_ref()?;
        validator.validate(&json).map_err(|error| brief(format!("at #{}: {error}", error.instance_path())))
    }

    fn compile(&self) -> Result<Validator, String> {
        if let Some(flaw) = &self.flaw {
            return Err(format!("it cannot be checked, because the schema is not valid: {flaw}"));
        }
        let patterns = self.nodes.iter().flat_map(|it| {
            it.all("patternProperties").iter().map(|(pattern, _)| &**pattern).chain(it.get("pattern").as_str())
        });
        if std::collections::BTreeSet::from_iter(patterns).len() > PATTERNS_MAX {
            return Err(format!("the schema has more than {PATTERNS_MAX} patterns"));
        }
        let (registry, own) = (registry(&self.resources)?, &self.resources[self.resources.len() - 1].1);
        let options = jsonschema::options().offline().with_registry(&registry).with_base_uri(BASE);
        let options = options.with_pattern_options(PatternOptions::fancy_regex().size_limit(PATTERN_BYTES_MAX));
        options.with_draft(draft_of(own, Draft::Draft7)).build(own).map_err(brief)
    }
}

fn draft_of(json: &Json, default: Draft) -> Draft {
    Some(default.detect(json)).filter(|draft| *draft != Draft::Unknown).unwrap_or(default)
}

/// An `$id` is a part of each address below it.
fn check_addresses(json: &Json, outer_bytes: usize) -> Result<(), String> {
    let bytes = outer_bytes + json.get("$id").or(json.get("id")).and_then(Json::as_str).map_or(0, str::len);
    if bytes > 4 * NAME_BYTES_MAX {
        return Err("an $id is too long".to_owned());
    }
    children(json).try_for_each(|part| check_addresses(part, bytes))
}

fn registry(resources: &[(String, Json)]) -> Result<Registry<'_>, String> {
    let all =
        resources.iter().map(|(address, json)| (address, draft_of(json, Draft::Draft7).create_resource_ref(json)));
    Registry::new().extend(all).and_then(|builder| builder.prepare()).map_err(|error| match error {
        referencing::Error::Unretrievable { uri, .. } => brief(format!(
            "{} is not among its references, and nothing is fetched",
            uri.trim_start_matches("registry:///")
        )),
        error => brief(error),
    })
}

/// [`ANYTHING`] and [`NOTHING`].
fn constant_nodes() -> Vec<Node> {
    let constraints = Map::from_iter([("type".to_owned(), Json::Array(Vec::new()))]);
    vec![Node::default(), Node { constraints, ..Node::default() }]
}

/// It copies at most `bytes_left` of JSON. A `$ref` into a constant makes it copy that again.
fn graph(registry: &Registry<'_>, mut bytes_left: usize) -> Result<(Vec<Node>, usize), Box<dyn std::error::Error>> {
    let mut nodes = constant_nodes();
    let mut positions = BTreeMap::new();
    let mut found = Vec::new();
    let mut position = |json: &Json, rest, found: &mut Vec<_>| match json {
        Json::Bool(accepts) => usize::from(!accepts),
        _ => *positions.entry(std::ptr::from_ref(json)).or_insert_with(|| {
            found.push(rest);
            NOTHING + found.len()
        }),
    };
    let (json, resolver, draft) = registry.resolver(uri::from_str(BASE)?).lookup("#")?.into_inner();
    let root = position(json, (json, resolver.in_subresource(draft.create_resource_ref(json))?, draft), &mut found);
    while let Some((json, resolver, draft)) = found.get(nodes.len() - 2).cloned() {
        let mut node = Node { has_default: json.get("default").is_some(), ..Node::default() };
        let has_only_ref = draft <= Draft::Draft7 && json["$ref"].is_string();
        let find = |list: &'static str, key: &str| list.split(' ').find(|word| *word == key);
        for (key, value) in json.as_object().into_iter().flatten() {
            let keyword = find(IN_PLACE, key).or_else(|| find(INWARDS, key));
            if key == "title" || key.starts_with("connect.") {
                node.annotations.insert(key.clone(), value.clone());
            } else if !draft.is_known_keyword(key) || has_only_ref && key != "$ref" {
                continue;
            } else if find(CONSTRAINTS, key).is_some() {
                node.constraints.insert(key.clone(), value.clone());
            } else if let Some((keyword, address)) = keyword.zip(value.as_str()) {
                let target = resolver.lookup(address)?.into_inner();
                node.parts.push((keyword, vec![(String::new(), position(target.0, target, &mut found))]));
            } else if let Some(keyword) = keyword {
                let keyword = match (keyword, json["items"].is_array()) {
                    ("items", true) => "prefixItems",
                    ("additionalItems", true) => "items",
                    ("additionalItems", false) => continue,
                    _ => keyword,
                };
                let named: Vec<(String, &Json)> = match value {
                    Json::Object(all) if find(BY_NAME, key).is_some() => {
                        BTreeMap::from_iter(all).into_iter().map(|(name, it)| (name.clone(), it)).collect()
                    }
                    Json::Array(all) => (0..).map(|at: usize| at.to_string()).zip(all).collect(),
                    _ => vec![(String::new(), value)],
                };
                let mut parts = Vec::new();
                for (name, part) in named {
                    let draft = draft_of(part, draft);
                    let resolver = resolver.in_subresource(draft.create_resource_ref(part))?;
                    parts.push((name, position(part, (part, resolver, draft), &mut found)));
                }
                node.parts.push((keyword, parts));
            }
        }
        // A list of names in `dependencies`.
        node.constraints.extend(json.is_array().then(|| ("required".to_owned(), json.clone())));
        for (flag, bound) in [("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")] {
            if node.get(flag).is_boolean() && node.constraints.remove(flag) == Some(true.into()) {
                let bound = node.constraints.remove(bound);
                node.constraints.extend(bound.map(|bound| (flag.to_owned(), bound)));
            }
        }
        let names = node.parts.iter().flat_map(|(_, parts)| parts).map(|(name, _)| name.len());
        node.size =
            names.chain(node.constraints.values().map(|it| it.to_string().len())).map(|bytes| 1 + bytes / 8).sum();
        let copied = node.constraints.values().chain(node.annotations.values()).map(|it| it.to_string().len()).sum();
        bytes_left = bytes_left.checked_sub(copied).ok_or("the targets of its $refs overlap")?;
        nodes.push(node);
    }
    Ok((nodes, root))
}

/// How many subschemas apply with this one, and their longest chain.
fn applied(
    nodes: &[Node],
    at: usize,
    depth: usize,
    known: &mut [Option<(usize, usize)>],
) -> Result<(usize, usize), String> {
    if depth + known[at].map_or(0, |(_, chain)| chain) > DEPTH_MAX {
        return Err(format!("its $refs form a cycle, or with them {}", too_deep()));
    } else if let Some(known) = known[at] {
        return Ok(known);
    }
    let (mut count, mut chain) = (1, 1);
    for (_, part) in IN_PLACE.split(' ').flat_map(|keyword| nodes[at].all(keyword)) {
        let (more, below) = applied(nodes, *part, depth + 1, known)?;
        (count, chain) = (count + more, chain.max(below + 1));
    }
    if count > APPLIED_MAX {
        return Err(format!("more than {APPLIED_MAX} subschemas apply to one value"));
    }
    Ok(*known[at].insert((count, chain)))
}

"""Random schemas and their mutants. Names and values come from small sets, so that they often meet. A mutant may be invalid."""

import copy

from subjects import places

DEFAULTS = {"null": None, "boolean": True, "int": 1, "long": 2, "float": 1.5, "double": 2.5, "bytes": "b", "string": "s"}
NAMES = [space + name for space in ("", "x.", "y.") for name in "KLMNOP"]
# With one scale and one unit: Kauri refuses a change of either, and Java does not.
LOGICAL = [
    {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
    {"type": "long", "logicalType": "timestamp-millis"},
    {"type": "int", "logicalType": "time-millis"},
    {"type": "string", "logicalType": "uuid"},
]
DRAFTS = [f"http://json-schema.org/draft-0{it}/schema#" for it in (4, 6, 7)]
DRAFTS += [f"https://json-schema.org/draft/{it}/schema" for it in ("2019-09", "2020-12")]
TYPES = ["null", "boolean", "integer", "number", "string", "array", "object"]
SCALARS = [None, True, False, -1, 0, 1, 2, 3, 4, 6, 0.5, 2.5, "", "a", "b", "ab", "bab", "abab"]
KEYS = ["a", "b", "ab"]


def some(random, items, most=3):
    return random.sample(items, random.randint(1, most))


def avro(random, depth=3, outer=(), kind=None):
    """`outer` has the names of the records around it."""
    name = random.choice(NAMES)
    match kind or random.choice(["plain"] * 4 + ["logical", "enum", "fixed", "outer"] + ["record", "array", "map", "union", "union"] * (depth > 0)):
        case "record":
            return {"type": "record", "name": name, "fields": [avro_field(random, it, depth - 1, [*outer, name]) for it in some(random, "abcd")]}
        case "enum":
            return {"type": "enum", "name": name, "symbols": some(random, "ABCD")}
        case "fixed":
            return {"type": "fixed", "name": name, "size": random.randint(1, 2)}
        case "array":
            return {"type": "array", "items": avro(random, depth - 1, outer)}
        case "map":
            return {"type": "map", "values": avro(random, depth - 1, outer)}
        case "union":
            return [it for it in (avro(random, depth - 1, outer) for _ in range(3)) if not isinstance(it, list)]
        case "logical":
            return dict(random.choice(LOGICAL))
        case "outer" if outer:
            return ["null", random.choice(outer)]
    return random.choice(list(DEFAULTS))


def avro_field(random, name, depth=1, outer=()):
    kind = avro(random, depth, outer)
    return {"name": name, "type": kind} | ({"default": avro_default(kind)} if random.random() < 0.4 else {})


def avro_default(kind):
    match kind:
        case [first, *_]:
            return avro_default(first)
        case {"fields": fields}:
            return {it["name"]: avro_default(it["type"]) for it in fields}
        case {"symbols": symbols}:
            return symbols[0]
        case {"size": size}:
            return "f" * size
        case {"type": name}:
            return (DEFAULTS | {"array": [], "map": {}})[name]
    return DEFAULTS.get(str(kind))


def avro_mutant(random, schema):
    schema = copy.deepcopy(schema)
    for _ in range(random.randint(1, 3)):
        owner, key = random.choice(list(places(schema)))
        old = owner[key]
        if key == "name":
            owner |= {"name": random.choice(NAMES if old in NAMES else "abcdef"), "aliases": random.choice([[], [old], [old]])}
        elif key == "fields":
            owner[key] = random.choice([old[1:], old[::-1], [*old, avro_field(random, random.choice("ef"))]])
        elif key == "symbols":
            owner |= random.choice([{key: some(random, "ABCD")}, {key: ["A", "B"], "default": "A"}])
        elif key == "size":
            owner[key] += 1
        elif key == "default":
            del owner[key]
        elif key in ("items", "values") or key == "type" and owner.get("name", "K") not in NAMES:
            branches = old if isinstance(old, list) else [old]
            owner[key] = random.choice([avro(random, 1), "long", "double", "bytes", [avro(random, 0), *branches], branches[1:], *branches[:1]])
            owner.pop("default", None)
    return schema


def avro_names(part, namespace=""):
    """The full name of each definition."""
    if isinstance(part, dict):
        if part["type"] in ("record", "enum", "fixed"):
            own, _, name = part["name"].rpartition(".")
            namespace = own or namespace
            yield f"{namespace}.{name}"
        part = [part.get(key) for key in ("type", "fields", "items", "values")]
    for inner in part if isinstance(part, list) else ():
        yield from avro_names(inner, namespace)


def document(random, depth=2):
    kind, count = random.randrange(3) if depth else 0, random.randint(0, 3)
    if kind == 0:
        return random.choice(SCALARS)
    parts = [document(random, random.randrange(depth)) for _ in range(count)]
    return parts if kind == 1 else dict(zip(random.sample([*KEYS, "c"], count), parts))


def keywords(random, depth):
    """A function for each keyword, which makes a value of it."""

    def part():
        return random.choice([True, False, {"$ref": "#/definitions/shared"}]) if random.random() < 0.2 else subschema(random, depth - 1)

    makers = {
        "type type type type": lambda: random.choice([random.choice(TYPES), some(random, TYPES)]),
        "enum": lambda: some(random, SCALARS),
        "const": lambda: document(random, 1),
        "minimum maximum exclusiveMinimum exclusiveMaximum multipleOf": lambda: random.choice([0.5, 1, 2, 3, 4]),
        "minLength maxLength minItems maxItems minProperties maxProperties minContains": lambda: random.randint(0, 3),
        "pattern": lambda: random.choice(["^a", "b$"]),
        "uniqueItems": lambda: random.random() < 0.5,
        "required required": lambda: some(random, KEYS, 2),
        "dependencies dependentRequired": lambda: {"a": some(random, KEYS, 2)},
    }
    if depth > 0:
        makers |= {
            "properties " * 6: lambda: {key: part() if random.random() < 0.9 else {"$ref": "#"} for key in some(random, KEYS)},
            "patternProperties patternProperties dependentSchemas": lambda: {random.choice("ab"): part()},
            "additionalProperties " * 4 + "unevaluatedProperties unevaluatedItems additionalItems": lambda: random.random() < 0.5 and part(),
            "items items contains not if then else propertyNames": part,
            "allOf anyOf anyOf oneOf oneOf items prefixItems": lambda: [part() for _ in range(random.randint(1, 3))],
        }
    return [(name, make) for names, make in makers.items() for name in names.split()]


class Subschema(dict):
    """Tells a mutation that its keys are keywords."""


def subschema(random, depth):
    return Subschema((name, make()) for name, make in some(random, keywords(random, depth), 2 + depth))


def json_schema(random):
    return Subschema(subschema(random, 2), **{"$schema": random.choice(DRAFTS), "definitions": {"shared": subschema(random, 0)}})


def json_mutant(random, schema):
    schema = copy.deepcopy(schema)
    for _ in range(random.randint(1, 2)):
        part = random.choice([schema, *(owner[key] for owner, key in places(schema) if isinstance(owner[key], Subschema))])
        every, action = keywords(random, 1), random.choice(["add", "replace", "shorten", "remove"])
        name, make = random.choice([it for it in every if action != "add" and it[0] in part] or every)
        if action == "remove":
            part.pop(name, None)
        elif action == "shorten" and isinstance(old := part.get(name), (list, dict)) and len(old) > 1:
            old.pop() if isinstance(old, list) else old.popitem()
        else:
            part[name] = make()
    return schema

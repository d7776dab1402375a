"""Prints a Rust program that uses each public item of some crates, with all types spelled out:

    signatures.py CRATE.json ... [--known PROGRAM.rs ...]

The input is rustdoc's JSON. The program has one use a line, and leaves out the lines that a known program has."""

import argparse
import json
import re
import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

#: The version of rustdoc's JSON in Rust 1.95.
FORMAT = 57
#: Rustdoc names the private module that defines a foreign item. Most are public at the root of their crate, or in a module of `std`.
PUBLIC_MODULES = ("serde_core::de", "tokio::io", "tokio::runtime", "tokio::time", "tokio_rustls::client", "prost::encoding",
                  "core::sync::atomic")
PRELUDE = {"Option", "Vec", "String", "Box", "Clone", "Copy", "Default", "PartialEq", "Eq", "PartialOrd", "Ord", "Send", "Sync",
           "Sized", "Unpin", "From", "Into", "TryFrom", "AsRef", "Iterator", "IntoIterator", "Fn", "FnMut", "FnOnce", "Future"}
#: Traits that are unstable, or that no program depends on.
IGNORED_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone", "Drop"}
FACADES = {"core": "std", "alloc": "std", "serde_core": "serde", "clap_builder": "clap", "rustls": "tokio_rustls::rustls"}


class Unnameable(Exception):
    """A type that no program outside its crate can write down."""


def variant(value: Any) -> tuple[str, Any]:
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts: Iterable[str]) -> str:
    return f"<{text}>" if (text := ", ".join(parts)) else ""


def exports(crate: Any) -> Iterator[tuple[str, int]]:
    """Each public path with the id of its item, short paths first."""
    index = crate["index"]
    root = index[str(crate["root"])]
    modules = deque([(root["name"], root)])
    while modules:
        prefix, module = modules.popleft()
        for item in (index[str(child)] for child in module["inner"]["module"]["items"]):
            named = item["inner"].get("use", item)
            path, target = f"{prefix}::{named['name']}", index.get(str(named["id"]))
            if named.get("is_glob"):
                modules.appendleft((prefix, target))
            elif target and "module" in target["inner"]:
                modules.append((path, target))
            else:
                yield path, named["id"]


@dataclass(frozen=True)
class Syntax:
    """Writes rustdoc's types as Rust."""

    crate: Any
    #: The public path of each of our items, by the path of its definition.
    public: dict[str, str]
    own: str = "Self"
    elided: str = "'_"

    def items(self, ids: Iterable[int]) -> list[Any]:
        return [self.crate["index"][str(number)] for number in ids]

    def name(self, number: int) -> str:
        if str(number) not in self.crate["paths"]:
            raise Unnameable("a private type")
        parts = self.crate["paths"][str(number)]["path"]
        defined, root = "::".join(parts), FACADES.get(parts[0], parts[0])
        if root.startswith("vela_"):
            if defined not in self.public:
                raise Unnameable(defined)
            return self.public[defined]
        if root == "std" and parts[-1] in PRELUDE or defined == "core::result::Result":
            return str(parts[-1])
        depth = next((module.count("::") for module in PUBLIC_MODULES if defined.startswith(f"{module}::")), int(root == "std"))
        return "::".join([root, *parts[1:1 + depth], parts[-1]])

    def lifetime(self, name: str | None) -> str:
        return name if name and name != "'_" else self.elided

    def arrow(self, output: Any) -> str:
        return f" -> {self.type(output)}" if output else ""

    def callable(self, inputs: Iterable[Any], output: Any) -> str:
        inner = replace(self, elided="'_")
        return f"({', '.join(map(inner.type, inputs))}){inner.arrow(output)}"

    def path(self, path: Any, associated: Iterable[str] = ()) -> str:
        kind, given = variant(path["args"] or {"none": {"args": [], "constraints": []}})
        if kind == "parenthesized":
            return self.name(path["id"]) + self.callable(given["inputs"], given["output"])
        equal = (f"{each['name']} = {self.type(each['binding']['equality'])}" for each in given["constraints"])
        return self.name(path["id"]) + angled([*map(self.type, given["args"]), *equal, *associated])

    def bound(self, bound: Any) -> str:
        match variant(bound):
            case "outlives", name:
                return self.lifetime(name)
            case "use", captured:
                return f"use<{', '.join(self.lifetime(variant(each)[1]) for each in captured)}>"
        trait = bound["trait_bound"]
        binder = angled(each["name"] for each in trait["generic_params"])
        return (binder and f"for{binder} ") + "?" * (trait.get("modifier") == "maybe") + self.path(trait["trait"])

    def bounds(self, bounds: Iterable[Any]) -> str:
        return " + ".join(map(self.bound, bounds))

    def type(self, value: Any) -> str:
        kind, it = variant(value)
        match kind:
            case "type":
                return self.type(it)
            case "lifetime":
                return self.lifetime(it)
            case "const":
                return str(it["expr"])
            case "primitive" | "generic":
                return {"Self": self.own, "never": "!"}.get(it, str(it))
            case "resolved_path":
                return self.path(it)
            case "tuple":
                return f"({', '.join(map(self.type, it))}{',' * (len(it) == 1)})"
            case "slice":
                return f"[{self.type(it)}]"
            case "array":
                return f"[{self.type(it['type'])}; {it['len']}]"
            case "borrowed_ref":
                target = self.type(it["type"])
                head = f"&{self.lifetime(it['lifetime'])} {'mut ' * it['is_mutable']}".replace("'_ ", "")
                return head + (f"({target})" if " + " in target else target)
            case "impl_trait":
                return f"impl {self.bounds(it)}"
            case "dyn_trait":
                outlives = [{"outlives": it["lifetime"]}] if it["lifetime"] else []
                return f"dyn {self.bounds([*({'trait_bound': each} for each in it['traits']), *outlives])}"
            case "function_pointer":
                return "fn" + self.callable((each for _, each in it["sig"]["inputs"]), it["sig"]["output"])
            case "qualified_path":
                return f"{self.type(it['self_type'])}::{it['name']}"
        raise NotImplementedError(f"add the kind {kind} to Syntax.type")

    def generics(self, *scopes: Any) -> tuple[list[str], str]:
        """The parameters, and the `where` clause."""
        parameters, clauses = [], []
        for scope in scopes:
            for parameter in declared(scope):
                kind, it = variant(parameter["kind"])
                limit = self.type(it["type"]) if kind == "const" else " + ".join(it.get("outlives", [])) + self.bounds(it.get("bounds", []))
                parameters.append("const " * (kind == "const") + parameter["name"] + (limit and f": {limit}"))
            for clause in (each["bound_predicate"] for each in scope["where_predicates"]):
                clauses.append(f"{self.type(clause['type'])}: {self.bounds(clause['bounds'])}")
        return sorted(parameters, key=lambda text: text[0] != "'"), f" where {', '.join(clauses)}" if clauses else ""


def declared(generics: Any) -> list[Any]:
    """Without the parameters that stand for an `impl Trait`."""
    return [each for each in generics["params"] if not each["kind"].get("type", {}).get("is_synthetic")]


def identifier(name: str) -> str:
    return f"r#{name}" if name == "type" else name


def call(syntax: Syntax, path: str, function: Any, *scopes: Any, extra: str = "") -> str:
    """A function with the same signature that calls it. `@` stands for a name."""
    parameters, where = syntax.generics(*scopes, function["generics"])
    inputs, header = function["sig"]["inputs"], function["header"]
    types, output = [syntax.type(each) for _, each in inputs], syntax.arrow(function["sig"]["output"])
    if inputs and inputs[0][0] == "self" and "&" in types[0] and re.search("&|'_", output):
        borrowed = replace(syntax, elided="'this")
        parameters, types[0], output = ["'this", *parameters], borrowed.type(inputs[0][1]), borrowed.arrow(function["sig"]["output"])
    names = [chr(ord("a") + number) for number in range(len(types))]
    chosen = angled(each["name"] for each in declared(function["generics"]) if each["name"][0] != "'")
    typed = ", ".join(f"{name}: {each}" for name, each in zip(names, types, strict=True))
    head = f"{'const ' * header['is_const']}{'async ' * header['is_async']}fn @{angled(filter(None, [*parameters, extra]))}"
    return f"{head}({typed}){output}{where} {{ {path}{chosen and f'::{chosen}'}({', '.join(names)}){'.await' * header['is_async']} }}"


def value(syntax: Syntax, path: str, item: Any, *scopes: Any) -> Iterator[str]:
    kind, it = variant(item["inner"])
    try:
        if kind == "function":
            yield call(syntax, path, it, *scopes)
        elif kind in ("constant", "assoc_const", "static"):
            parameters, where = syntax.generics(*scopes)
            yield f"fn @{angled(parameters)}(){where} {{ let _: &{syntax.type(it['type'])} = &{path}; }}"
    except Unnameable as error:
        print(f"left out: {path}, which has {error}", file=sys.stderr)


def fields(syntax: Syntax, path: str, item: Any, head: str) -> Iterator[str]:
    """The types of the fields of a struct or a variant; and that there are no others, if a program can depend on that."""
    kind, it = variant(variant(item["inner"])[1]["kind"])
    ids = it if kind == "tuple" else it["fields"] + [None] * it["has_stripped_fields"] if it else []
    visible = syntax.items(number for number in ids if number is not None)
    names = [identifier(field["name"]) for field in visible]
    for name, field in zip(names, visible, strict=True):
        try:
            # A pointer, because a reference to another type may coerce to this one.
            typed = f"let _: *const {syntax.type(field['inner']['struct_field'])} = b;"
            yield f"{head} {{ if let {path} {{ {name}: b, .. }} = a {{ {typed} }} }}"
        except Unnameable as error:
            print(f"left out: {path}::{name}, which has {error}", file=sys.stderr)
    if it is None:
        yield f"fn @() {{ use {path}; }}" if "<" in head else f"fn @() {{ let _ = {path}; }}"
    elif None not in ids and "non_exhaustive" not in item["attrs"]:
        yield f"{head} {{ if let {path} {{ {', '.join(f'{name}: _' for name in names)} }} = a {{}} }}"


def implementations(syntax: Syntax, ids: list[int]) -> Iterator[str]:
    traits = defaultdict(list)
    for block in (item["inner"]["impl"] for item in syntax.items(ids)):
        trait = block["trait"]
        if block["blanket_impl"] or block["is_negative"] or trait and trait["path"].split("::")[-1] in IGNORED_TRAITS:
            continue
        try:
            inner = replace(syntax, own=syntax.type(block["for"]))
            members = syntax.items(block["items"])
            if trait:
                parameters, where = inner.generics(block["generics"])
                types = (f"{each['name']} = {inner.type(it['type'])}" for each in members if (it := each["inner"].get("assoc_type")))
                bound = replace(inner, elided="'any").path(trait, types)
                traits[angled(parameters), inner.own, where].append("for<'any> " * ("'any" in bound) + bound)
            else:
                for member in members:
                    yield from value(inner, f"<{inner.own}>::{identifier(member['name'])}", member, block["generics"])
        except Unnameable as error:
            print(f"left out: an impl with {error}", file=sys.stderr)
    for (generics, own, where), bounds in traits.items():
        yield f"fn @{generics}(a: Box<{own}>) -> Box<impl ?Sized + {' + '.join(sorted(bounds))}>{where} {{ a }}"


def implementer(syntax: Syntax, path: str, trait: Any) -> Iterator[str]:
    """Calls each method of a trait, and implements those that have no default."""
    parameters, _ = syntax.generics(trait["generics"])
    path += angled(each["name"] for each in declared(trait["generics"]))
    required = []
    for member in syntax.items(trait["items"]):
        kind, it = variant(member["inner"])
        if kind == "assoc_type":
            required.append(f"type {member['name']} = This::{member['name']};")
            continue
        yield call(replace(syntax, own="This"), f"This::{member['name']}", it, trait["generics"], extra=f"This: {path}")
        if not it["has_body"]:
            own, where = syntax.generics(it["generics"])
            inputs = ", ".join(f"{name}: {syntax.type(each)}" for name, each in it["sig"]["inputs"])
            required.append(f"fn {member['name']}{angled(own)}({inputs}){syntax.arrow(it['sig']['output'])}{where} {{ loop {{}} }}")
    head = f"impl{angled([*parameters, f'This: {path}'])} {path} for Own<This> where Self: {syntax.bounds(trait['bounds']) or 'Sized'}"
    yield f"fn @() {{ struct Own<This>(This); {head} {{ {' '.join(required)} }} }}"


def uses(syntax: Syntax, path: str, item: Any) -> Iterator[str]:
    kind, it = variant(item["inner"])
    if kind == "trait":
        yield from implementer(syntax, path, it)
        yield from implementations(syntax, it["implementations"])
    elif kind in ("struct", "enum", "type_alias"):
        parameters, where = syntax.generics(it["generics"])
        syntax = replace(syntax, own=path + angled(each["name"] for each in declared(it["generics"])))
        head = f"fn @{angled(parameters)}(a: &{syntax.own}){where}"
        if kind == "type_alias":
            yield f"{head} {{ let _: &{syntax.type(it['type'])} = a; }}"
        elif kind == "struct":
            yield from fields(syntax, path, item, head)
        else:
            variants = syntax.items(it["variants"])
            for each in variants:
                yield from fields(syntax, f"{path}::{each['name']}", each, head)
            if "non_exhaustive" not in item["attrs"] and not it["has_stripped_variants"]:
                patterns = " | ".join(f"E::{each['name']} {{ .. }}" for each in variants)
                yield f"{head} {{ use {path} as E; match a {{ {patterns} => () }} }}"
        yield from implementations(syntax, it.get("impls", []))
    else:
        yield from value(syntax, path, item)


def program(crates: list[Any]) -> Iterator[str]:
    public: dict[str, str] = {}
    items = []
    for crate in crates:
        if crate["format_version"] != FORMAT:
            sys.exit(f"rustdoc's JSON has the format {crate['format_version']}, not {FORMAT}: use Rust 1.95, or adapt {__file__}")
        for path, number in exports(crate):
            item = crate["index"].get(str(number))
            if item and public.setdefault("::".join(crate["paths"][str(number)]["path"]), path) == path:
                items.append((path, crate, item))
            else:
                yield f"fn @() {{ use {path}; }}"
    for path, crate, item in sorted(items, key=lambda each: each[0]):
        yield from uses(Syntax(crate, public), path, item)


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("crates", type=Path, nargs="+")
    parser.add_argument("--known", type=Path, nargs="*", default=[])
    options = parser.parse_args()
    known = {re.sub(r"fn f\d+", "fn @", line, count=1) for path in options.known for line in path.read_text().splitlines()}
    lines = dict.fromkeys(program([json.loads(path.read_bytes()) for path in options.crates]))
    print("//! @generated by tests/released/signatures.py. If a line does not compile, restore what it uses: never edit this file.\n")
    for number, line in enumerate(line for line in lines if line not in known):
        print(line.replace("@", f"f{number}"))


if __name__ == "__main__":
    main()

//! Finds import cycles among the production files of each crate.
//!
//! Every `use`, re-export and path is an edge to the deepest file module that it names. Module
//! declarations, visibilities and test code are not edges. A cycle is a strongly connected
//! component of that graph. Cargo rules out cycles between crates.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::production;
use crate::{CYCLE_FILES_MAX, Tree, is_rust};

/// The segments of a Rust path.
type Segments<'a> = Vec<&'a str>;

/// For each file, the files that it imports.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Reports each cycle of more than [`CYCLE_FILES_MAX`] files, with its edges.
pub fn import_cycles(tree: &Tree) -> Vec<String> {
    let graph = import_graph(tree);
    let reachable: Graph<'_> =
        graph.keys().map(|file| (*file, reachable_from(&graph, file))).collect();
    let mut found = Vec::new();
    for (file, targets) in &reachable {
        let leads_back =
            |target: &&str| reachable.get(target).is_some_and(|set| set.contains(file));
        let cycle: BTreeSet<&str> = targets.iter().copied().filter(leads_back).collect();
        // Every member yields the same cycle, so only the first one reports it.
        if cycle.len() <= CYCLE_FILES_MAX || cycle.first() != Some(file) {
            continue;
        }

        let mut lines = vec![format!(
            "{file}: an import cycle of {} files, at most {CYCLE_FILES_MAX}: \
             move what they share into a file that imports none of them",
            cycle.len()
        )];
        for member in &cycle {
            let imports: Vec<&str> = graph[member].intersection(&cycle).copied().collect();
            lines.push(format!("    {member} -> {}", imports.join(", ")));
        }
        found.push(lines.join("\n"));
    }

    found
}

fn reachable_from<'a>(graph: &Graph<'a>, start: &'a str) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(file) = pending.pop() {
        let targets = graph.get(file).into_iter().flatten().copied();
        pending.extend(targets.filter(|target| seen.insert(*target)));
    }
    seen
}

fn import_graph(tree: &Tree) -> Graph<'_> {
    let files: BTreeMap<Segments<'_>, &str> =
        tree.keys().filter_map(|path| Some((module_of(path)?, path.as_str()))).collect();
    let mut graph = Graph::new();
    for (file, code) in production(tree) {
        let Some(module) = module_of(file) else { continue };
        // The root crate's modules lie directly in `src`, and the others in their crate's folder.
        let is_member = tree.contains_key(&format!("src/{}/lib.rs", module[0]));
        let (crate_folder, module) = module.split_at(usize::from(is_member));
        let imports = named_paths(module, &code)
            .into_iter()
            .map(|path| [crate_folder, &path].concat())
            .filter_map(|path| deepest_file(&files, &path))
            .filter(|target| *target != file);
        graph.insert(file, imports.collect());
    }

    graph
}

/// The module that a file defines: `src/a/b.rs` and `src/a/b/mod.rs` both give `a::b`, and
/// `src/a/lib.rs` gives `a`. The root crate's roots and files outside `src/` give `None`.
fn module_of(path: &str) -> Option<Segments<'_>> {
    if !is_rust(path) || matches!(path, "src/lib.rs" | "src/main.rs") {
        return None;
    }
    let name = path.strip_prefix("src/")?.strip_suffix(".rs")?;
    let folder = name.strip_suffix("/mod").or(name.strip_suffix("/lib"));
    Some(folder.unwrap_or(name).split('/').collect())
}

fn deepest_file<'a>(files: &BTreeMap<Segments<'_>, &'a str>, path: &[&str]) -> Option<&'a str> {
    (1..=path.len()).rev().find_map(|length| files.get(&path[..length]).copied())
}

/// Every path in `code`, made relative to the crate root. `module` is the module of its file.
fn named_paths<'a>(module: &[&'a str], code: &'a str) -> Vec<Segments<'a>> {
    let tokens = tokens(code);
    let mut scope = module.to_vec();

    // The brace depth outside each inline module that is open.
    let mut inline_modules = Vec::new();
    let mut depth = 0;
    let mut found = Vec::new();
    let mut previous = "";
    let mut rest = tokens.as_slice();
    while let [token, tail @ ..] = rest {
        rest = tail;
        match (*token, tail) {
            ("{", _) => depth += 1,
            ("}", _) => {
                depth -= 1;
                if inline_modules.pop_if(|outside| *outside == depth).is_some() {
                    scope.pop();
                }
            }
            ("mod", [name, "{", ..]) => {
                scope.push(name);
                inline_modules.push(depth);
            }
            // `use<..>` is a capture list, not an import.
            ("use", [next, ..]) if *next != "<" => {
                let paths = read_use_tree(&mut rest, &[]);
                found.extend(paths.iter().map(|path| resolve(&scope, path)));
            }
            ("pub", ["(", "in", ..]) => {
                rest = &tail[tail.iter().position(|token| *token == ")").unwrap_or(0)..];
            }
            (first, ["::", ..]) if is_word(first) && !matches!(previous, "::" | "." | "$") => {
                let mut path = vec![first];
                while let ["::", segment, after @ ..] = rest
                    && is_word(segment)
                {
                    path.push(segment);
                    rest = after;
                }

                if path.len() > 1 {
                    found.push(resolve(&scope, &path));
                }
            }
            _ => {}
        }
        previous = token;
    }

    found
}

/// Consumes one use tree and flattens it: `a::{b, c::d as e}` gives `a::b` and `a::c::d`.
fn read_use_tree<'a>(rest: &mut &[&'a str], prefix: &[&'a str]) -> Vec<Segments<'a>> {
    let mut path = prefix.to_vec();
    loop {
        match *rest {
            [] | ["," | "}" | ";", ..] => break,
            ["{", ..] => {
                let mut paths = Vec::new();
                while let ["{" | ",", tail @ ..] = *rest {
                    *rest = tail;
                    paths.extend(read_use_tree(rest, &path));
                }
                *rest = rest.strip_prefix(&["}"]).unwrap_or(rest);
                return paths;
            }
            ["as", _, tail @ ..] | ["::", tail @ ..] => *rest = tail,
            [segment, tail @ ..] => {
                path.push(segment);
                *rest = tail;
            }
        }
    }

    // Nothing follows a trailing comma.
    if path.len() > prefix.len() { vec![path] } else { Vec::new() }
}

/// Makes a path that is written in the module `scope` relative to the crate root.
///
/// A path into another crate ends up below `scope`, where it names no other file.
fn resolve<'a>(scope: &[&'a str], path: &[&'a str]) -> Segments<'a> {
    let mut resolved = scope.to_vec();
    for segment in path {
        match *segment {
            "crate" => resolved.clear(),
            "super" => resolved.truncate(resolved.len().saturating_sub(1)),
            "self" => {}
            name => resolved.push(name),
        }
    }

    resolved
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

fn is_word(token: &str) -> bool {
    token.bytes().next().is_some_and(is_word_byte)
}

/// Splits code into words, `::` and single punctuation marks.
fn tokens(code: &str) -> Vec<&str> {
    let bytes = code.as_bytes();
    let mut tokens = Vec::new();
    let mut end = 0;
    while end < bytes.len() {
        let start = end;
        end += 1;
        match bytes[start] {
            b' ' | b'\n' | b'\t' | b'\r' => continue,
            b':' if bytes.get(end) == Some(&b':') => end += 1,
            byte if is_word_byte(byte) => {
                while end < bytes.len() && is_word_byte(bytes[end]) {
                    end += 1;
                }
            }
            _ => {}
        }
        tokens.push(&code[start..end]);
    }

    tokens
}

//! Checks the rules of the source tree: import cycles, file and folder sizes, the contents of the
//! root, no panics or directly spawned threads in production code, and unchanged golden files.
//! Each rule also has a test that plants a violation.
//!
//! The checks are textual. They parse only Rust's comments, literals and braces.

#![expect(clippy::unwrap_used, reason = "a test that cannot read its input fails")]

#[path = "tidy/cycles.rs"]
mod cycles;
#[path = "tidy/links.rs"]
mod links;
#[path = "tidy/source.rs"]
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cairnfs_base::types::cid::sha256;

use self::cycles::import_cycles;
use self::links::broken_links;
use self::source::{production, sources};

/// Maximum file length in lines, including tests.
const LINES_MAX: usize = 800;

/// The largest number of production files in one import cycle.
const CYCLE_FILES_MAX: usize = 3;

/// The largest number of Rust files directly in one folder.
const FOLDER_FILES_MAX: usize = 20;

/// Entries allowed in the repository root, in addition to dotfiles.
const ROOT: &[&str] = &[
    "Cargo.lock",
    "Cargo.toml",
    "CHANGELOG.md",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "examples",
    "scripts",
    "src",
    "tests",
];

/// Files that may use `unsafe`, each with its reason.
const UNSAFE: &[&str] = &[
    // Calls malloc_trim(3), which neither rustix nor nix wraps.
    "src/base/runtime/os/heap.rs",
    // Calls fcntl(2) for leases, which neither rustix nor nix wraps.
    "src/base/runtime/os/lease.rs",
    // Calls close_range(2), which neither rustix nor nix wraps.
    "src/base/runtime/os/own_mount.rs",
    // Calls sync_file_range(2), which neither rustix nor nix wraps.
    "src/base/runtime/os/writeback.rs",
    // Calls the vector kernels after it has detected their instructions.
    "src/base/types/sha256/kernels.rs",
];

/// The folders whose code takes all its time from the injected clock.
const CLOCKED: &[&str] = &[
    "src/metadata/journal/",
    "src/replication/journal/",
    "src/replication/voting/",
    "src/vfs/journal/",
];

/// The folder of golden files: on-disk formats as written by earlier versions.
const GOLDEN: &str = "tests/fixtures/golden/";

/// File contents keyed by repository path.
type Tree = BTreeMap<String, Vec<u8>>;

fn repository() -> Tree {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let listed = Command::new("git").args(["ls-files", "-z"]).current_dir(root).output();
    let paths: Vec<String> = match listed {
        Ok(output) if output.status.success() && !output.stdout.is_empty() => output
            .stdout
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty())
            .map(|name| String::from_utf8(name.to_vec()).unwrap())
            .collect(),
        // Fall back to a directory walk in a source archive without Git metadata.
        _ => {
            let mut paths = Vec::new();
            walk(root, &PathBuf::new(), &mut paths);
            paths
        }
    };

    // Skip tracked files that were deleted, and dangling symlinks.
    paths
        .into_iter()
        .filter_map(|path| Some((fs::read(root.join(&path)).ok()?, path)))
        .map(|(bytes, path)| (path, bytes))
        .collect()
}

fn walk(root: &Path, folder: &Path, paths: &mut Vec<String>) {
    for entry in fs::read_dir(root.join(folder)).unwrap() {
        let entry = entry.unwrap();
        let path = folder.join(entry.file_name());
        let name = path.to_str().unwrap().to_owned();
        if matches!(name.as_str(), "target" | ".git") {
            continue;
        }

        if entry.file_type().unwrap().is_dir() {
            walk(root, &path, paths);
        } else {
            paths.push(name);
        }
    }
}

fn is_rust(path: &str) -> bool {
    Path::new(path).extension().is_some_and(|extension| extension == "rs")
}

fn long_files(tree: &Tree) -> Vec<String> {
    let counted = tree.iter().filter(|(path, _)| is_rust(path) || path.starts_with("scripts/"));
    counted
        .map(|(path, bytes)| (path, String::from_utf8_lossy(bytes).lines().count()))
        .filter(|(_, lines)| *lines > LINES_MAX)
        .map(|(path, lines)| format!("{path}: {lines} lines, at most {LINES_MAX}: split it"))
        .collect()
}

fn crowded_folders(tree: &Tree) -> Vec<String> {
    let is_checked = |path: &str| {
        (path.starts_with("src/") || path.starts_with("tests/"))
            && !path.starts_with("tests/fixtures/")
    };

    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let files = tree.keys().filter(|path| is_rust(path) && is_checked(path));
    for (folder, _) in files.filter_map(|path| path.rsplit_once('/')) {
        *counts.entry(folder).or_default() += 1;
    }

    counts
        .into_iter()
        .filter(|(_, count)| *count > FOLDER_FILES_MAX)
        .map(|(folder, count)| {
            format!("{folder}: {count} Rust files, at most {FOLDER_FILES_MAX}: add subfolders")
        })
        .collect()
}

fn lines_with(tree: &Tree, words: &[&str], why: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (path, code) in production(tree) {
        for (number, line) in code.lines().enumerate() {
            for word in words.iter().filter(|word| line.contains(**word)) {
                found.push(format!("{path}:{}: `{word}` {why}", number + 1));
            }
        }
    }
    found
}

fn panics(tree: &Tree) -> Vec<String> {
    lines_with(tree, &[".unwrap()", ".expect(\"", "dbg!("], "outside of tests: return an error")
}

fn unfinished(tree: &Tree) -> Vec<String> {
    lines_with(tree, &["todo!(", "unimplemented!("], "is not finished")
}

/// Reports threads that are spawned outside the runtime's worker and pipeline.
fn hand_made_threads(tree: &Tree) -> Vec<String> {
    let may_spawn = |path: &str| {
        path == "src/base/runtime/worker.rs"
            || (path.starts_with("src/base/runtime/") && path.ends_with("/pipeline.rs"))
    };
    let words = ["thread::Builder", "thread::spawn", "thread::scope"];
    let mut found = lines_with(tree, &words, "in production code: use `runtime::Worker`");
    found.retain(|line| !line.split(':').next().is_some_and(may_spawn));
    found
}

/// Reports code of the journal or the voting that bypasses the injected clock.
fn direct_clock_reads(tree: &Tree) -> Vec<String> {
    let words = ["Instant::now", "SystemTime::now", ".elapsed()"];
    let mut found = lines_with(tree, &words, "bypasses the injected clock");
    found.retain(|line| CLOCKED.iter().any(|folder| line.starts_with(folder)));
    found
}

fn strange_root_entries(tree: &Tree) -> Vec<String> {
    let entries: BTreeSet<&str> = tree.keys().filter_map(|path| path.split('/').next()).collect();
    entries
        .into_iter()
        .filter(|entry| !entry.starts_with('.') && !ROOT.contains(entry))
        .map(|entry| format!("{entry}: does not belong into the root"))
        .collect()
}

fn machine_paths(tree: &Tree) -> Vec<String> {
    // The strings are split so that this file does not match itself.
    let folders = [concat!("/wo", "rk/"), concat!("/ro", "ot/")];
    let mut found = Vec::new();
    for (path, bytes) in tree {
        let Ok(text) = std::str::from_utf8(bytes) else { continue };
        for (number, line) in text.lines().enumerate() {
            let absolute = |folder: &&str| {
                line.match_indices(*folder).any(|(i, _)| {
                    let before = line[..i].chars().next_back();
                    !before.is_some_and(|c| c.is_alphanumeric() || "._-*}>)".contains(c))
                })
            };
            if folders.iter().any(absolute) {
                found.push(format!("{path}:{}: a path of one machine", number + 1));
            }
        }
    }

    found
}

fn unsafe_code(tree: &Tree) -> Vec<String> {
    let is_word = |code: &str, i: usize| {
        let part = |c: char| c.is_alphanumeric() || c == '_';
        let before = code[..i].chars().next_back().is_some_and(part);
        let after = code[i + "unsafe".len()..].chars().next().is_some_and(part);
        !before && !after
    };

    sources(tree)
        .filter(|(path, _)| !UNSAFE.contains(path))
        .filter(|(_, code)| code.match_indices("unsafe").any(|(i, _)| is_word(code, i)))
        .map(|(path, _)| format!("{path}: `unsafe` in a file that is not listed in tests/tidy.rs"))
        .collect()
}

fn undocumented_modules(tree: &Tree) -> Vec<String> {
    tree.iter()
        .filter(|(path, _)| path.ends_with("/mod.rs") || path.ends_with("/lib.rs"))
        .filter(|(path, bytes)| path.starts_with("src/") && !bytes.starts_with(b"//! "))
        .map(|(path, _)| format!("{path}: does not open with `//!` and what the module owns"))
        .collect()
}

fn hex(digest: [u8; 32]) -> String {
    use std::fmt::Write;
    digest.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn changed_golden_files(tree: &Tree) -> Vec<String> {
    let list = format!("{GOLDEN}SHA256SUMS");
    let text = String::from_utf8_lossy(tree.get(&list).map_or(b"".as_slice(), Vec::as_slice));
    let mut listed: BTreeMap<&str, &str> = text
        .lines()
        .filter_map(|line| line.split_once("  "))
        .map(|(sum, name)| (name, sum))
        .collect();

    let mut found = Vec::new();
    for (path, bytes) in tree {
        let Some(name) = path.strip_prefix(GOLDEN).filter(|name| *name != "SHA256SUMS") else {
            continue;
        };
        let sum = hex(sha256(bytes));
        match listed.remove(name) {
            Some(wanted) if wanted == sum => {}
            Some(_) => found.push(format!("{path}: a golden file is never edited: add a new one")),
            None => found.push(format!("{list}: add the line `{sum}  {name}`")),
        }
    }

    found.extend(
        listed.keys().map(|name| format!("{GOLDEN}{name}: a golden file is never removed")),
    );
    found
}

/// Reports test names that the documentation cites in brackets but no source file defines.
fn tests_that_are_not_there(tree: &Tree) -> Vec<String> {
    let mut known = BTreeSet::new();
    for (_, bytes) in tree.iter().filter(|(path, _)| is_rust(path)) {
        let text = String::from_utf8_lossy(bytes);
        let names = text.split("fn ").skip(1).filter_map(|rest| rest.split('(').next());
        known.extend(names.map(str::to_owned));
    }

    let mut found = Vec::new();
    for (path, bytes) in tree.iter().filter(|(path, _)| path.starts_with("src/docs/")) {
        let text = String::from_utf8_lossy(bytes);
        let bracketed = text.split("[`").skip(1).filter_map(|rest| rest.split_once("`]"));
        // Brackets that are followed by a target are a link.
        for part in bracketed.filter(|(_, after)| !after.starts_with('(')) {
            let names = part.0.split('`').map(|name| name.trim_matches([',', ' ', '\n']));
            for name in names.filter(|name| !name.is_empty() && !known.contains(*name)) {
                found.push(format!("{path}: there is no test `{name}`"));
            }
        }
    }

    found
}

/// Asserts that there are no violations, listing any that were found.
fn none(found: &[String]) {
    assert!(found.is_empty(), "{} violations:\n{}", found.len(), found.join("\n"));
}

#[test]
fn no_file_is_too_long() {
    none(&long_files(&repository()));
}

#[test]
fn import_cycles_are_small() {
    none(&import_cycles(&repository()));
}

#[test]
fn no_folder_has_too_many_files() {
    none(&crowded_folders(&repository()));
}

#[test]
fn only_the_runtime_spawns_threads() {
    none(&hand_made_threads(&repository()));
}

#[test]
fn journal_and_voting_use_the_injected_clock() {
    none(&direct_clock_reads(&repository()));
}

#[test]
fn production_code_does_not_panic() {
    none(&panics(&repository()));
}

#[test]
fn nothing_is_left_unfinished() {
    none(&unfinished(&repository()));
}

#[test]
fn repository_root_has_only_listed_entries() {
    none(&strange_root_entries(&repository()));
}

#[test]
fn repository_has_no_machine_specific_paths() {
    none(&machine_paths(&repository()));
}

#[test]
fn unsafe_code_is_only_in_listed_files() {
    none(&unsafe_code(&repository()));
}

#[test]
fn every_module_has_a_header_comment() {
    none(&undocumented_modules(&repository()));
}

#[test]
fn links_in_docs_resolve() {
    none(&broken_links(&repository()));
    let planted = |text: &str| {
        let readme = ("README.md".to_owned(), text.as_bytes().to_vec());
        let page = ("src/docs/a.md".to_owned(), b"## The `cid`\n[up](../../README.md)".to_vec());
        broken_links(&[readme, page].into()).len()
    };
    assert_eq!(planted("[a](src/docs/a.md#the-cid) [b](https://example.org)"), 0);
    assert_eq!(planted("[a](src/docs/a.md#other) [b](src/docs/b.md)"), 2);
    assert_eq!(planted("no link to the page"), 1);
}

#[test]
fn tests_named_in_docs_exist() {
    none(&tests_that_are_not_there(&repository()));
    let planted = |text: &str| {
        let code = ("src/a.rs".to_owned(), b"#[test]\nfn it_holds() {}".to_vec());
        let document = ("src/docs/a.md".to_owned(), text.as_bytes().to_vec());
        tests_that_are_not_there(&[code, document].into()).len()
    };
    assert_eq!(planted("- A line. [`it_holds`]"), 0);
    assert_eq!(planted("- A line. [`it_holds`,\n  `it_does_not`]"), 1);
}

#[test]
fn golden_files_are_unchanged() {
    none(&changed_golden_files(&repository()));
}

/// Tests of the rules: each must report the planted violations and nothing else.
mod rules {
    use super::source::code;
    use super::*;

    fn plant(files: &[(&str, &str)]) -> Tree {
        files.iter().map(|(path, text)| ((*path).to_owned(), text.as_bytes().to_vec())).collect()
    }

    fn finds(rule: impl Fn(&Tree) -> Vec<String>, files: &[(&str, &str)], wanted: &[&str]) {
        let found = rule(&plant(files));
        assert_eq!(found.len(), wanted.len(), "{found:#?}");
        for (found, wanted) in found.iter().zip(wanted) {
            assert!(found.contains(wanted), "{found} does not tell of {wanted}");
        }
    }

    #[test]
    fn a_long_file_is_found() {
        let fits = "\n".repeat(LINES_MAX);
        let long = "\n".repeat(LINES_MAX + 1);
        let files =
            [("src/a.rs", fits.as_str()), ("src/b.rs", long.as_str()), ("src/c.md", long.as_str())];
        finds(long_files, &files, &["src/b.rs"]);
    }

    /// Plants the chain `a -> b -> c -> d`. It is a cycle if `d`, whose text is given, imports `a`.
    fn finds_in_chain(d: &str, wanted: &[&str]) {
        let files = [
            ("src/vfs/lib.rs", "mod a; mod b; mod d;"),
            ("src/vfs/a.rs", "use crate::b::B;"),
            ("src/vfs/b/mod.rs", "mod c; pub use c::B;"),
            ("src/vfs/b/c.rs", "fn f() { super::super::d::g() }"),
            ("src/vfs/d.rs", d),
        ];
        finds(import_cycles, &files, wanted);
    }

    #[test]
    fn an_import_cycle_is_found_however_it_is_written() {
        for d in [
            "use super::a;",
            "use super::a::*;",
            "pub(crate) use crate::a::A as Other;",
            "use crate::{x::{Y, Z}, a::{self, A},};",
            "fn g() -> Vec<crate::a::A> { Vec::new() }",
            "mod inner { fn g() {} use super::super::a::A; }",
            "mod inner { fn g() {} } use super::a::A;",
            "fn g() -> impl Sized + use<> { super::a::f::<u8>() }",
        ] {
            finds_in_chain(d, &["src/vfs/a.rs: an import cycle of 4 files"]);
        }
    }

    #[test]
    fn an_import_cycle_in_the_root_crate_is_found() {
        let files = [
            ("src/lib.rs", "mod cli;"),
            ("src/cli/a.rs", "use crate::cli::b;"),
            ("src/cli/b.rs", "use crate::daemon::c;"),
            ("src/daemon/c.rs", "use super::d;"),
            ("src/daemon/d.rs", "use crate::cli::a;"),
        ];
        finds(import_cycles, &files, &["src/cli/a.rs: an import cycle of 4 files"]);
    }

    #[test]
    fn only_production_imports_close_a_cycle() {
        for d in [
            "// use super::a;\nconst S: &str = \"crate::a\";",
            "#[cfg(test)]\nuse super::a;\n#[cfg(test)]\nmod tests { use crate::a; }",
            "mod inner { use super::a; }",
            "use other::vfs::a; use super::x as a;",
            "pub(in crate::a) fn g() {}",
            // The parent only declares its children.
            "use super::Item;",
            // A cycle of three files is allowed.
            "use super::b::B;",
        ] {
            finds_in_chain(d, &[]);
        }
    }

    #[test]
    fn a_test_file_is_not_part_of_a_cycle() {
        let files = |root| {
            [
                ("src/vfs/lib.rs", root),
                ("src/vfs/a.rs", "use super::b;"),
                ("src/vfs/b.rs", "use super::c;"),
                ("src/vfs/c.rs", "use super::d;"),
                ("src/vfs/d.rs", "use super::a;"),
            ]
        };
        finds(import_cycles, &files("pub(super) mod d;"), &["cycle of 4 files"]);
        finds(import_cycles, &files("#[cfg(test)]\npub(super) mod d;"), &[]);
    }

    #[test]
    fn a_crowded_folder_is_found() {
        let mut paths = vec!["src/fits/notes.md".to_owned(), "src/fits/below/a.rs".to_owned()];
        paths.extend((0..FOLDER_FILES_MAX).map(|i| format!("src/fits/{i}.rs")));
        for folder in ["src/crowded", "tests/crowded", "tests/fixtures/golden"] {
            paths.extend((0..=FOLDER_FILES_MAX).map(|i| format!("{folder}/{i}.rs")));
        }
        let files: Vec<_> = paths.iter().map(|path| (path.as_str(), "")).collect();
        finds(crowded_folders, &files, &["src/crowded: 21", "tests/crowded: 21"]);
    }

    #[test]
    fn direct_clock_read_is_found() {
        let reads = "fn f() { Instant::now(); }";
        let files = [("src/vfs/journal/a.rs", reads), ("src/vfs/b.rs", reads)];
        finds(direct_clock_reads, &files, &["src/vfs/journal/a.rs:1"]);
    }

    #[test]
    fn direct_thread_spawn_is_found() {
        let spawns = "fn f() { std::thread::spawn(g); }";
        finds(
            hand_made_threads,
            &[
                ("src/base/runtime/bridge.rs", "use std::thread::Builder;"),
                ("src/base/runtime/pipeline.rs", spawns),
                ("src/base/runtime/sync/pipeline.rs", spawns),
                ("src/base/runtime/worker.rs", spawns),
                ("src/vfs/a.rs", "// thread::spawn\n#[cfg(test)]\nfn f() { thread::spawn(g); }"),
                ("src/vfs/pipeline.rs", spawns),
            ],
            &["src/base/runtime/bridge.rs:1:", "src/vfs/pipeline.rs:1:"],
        );
    }

    #[test]
    fn a_panic_is_found_in_production_code_only() {
        let production = "fn f() { a.unwrap() }\nfn g() { b\n.expect(\"text\"); }\n\
                          // c.unwrap()\nconst S: &str = \".unwrap()\"; fn h() { d.expect(e) }";
        let inline = "#[cfg(test)]\nmod tests {\n fn f() { a.unwrap(); }\n}\n\
                      #[cfg(test)]\nfn g(x: [u8; 2]) { b.unwrap() }\nfn h() { c.unwrap() }";
        finds(
            panics,
            &[
                ("src/store/a.rs", production),
                ("src/store/b.rs", inline),
                ("src/store/mod.rs", "#[cfg(test)]\nmod model;\n#[cfg(test)]\nmod tests;"),
                ("src/store/model.rs", "fn f() { a.unwrap() }"),
                ("src/store/model/deep.rs", "fn f() { a.unwrap() }"),
                ("src/store/tests.rs", "fn f() { a.unwrap() }"),
            ],
            &["src/store/a.rs:1:", "src/store/a.rs:3:", "src/store/b.rs:7:"],
        );
    }

    #[test]
    fn unfinished_code_is_found() {
        let text = "fn f() {\n todo!()\n}\nfn g() { unimplemented!(\"x\") } // todo!()";
        finds(unfinished, &[("src/vfs/a.rs", text)], &["a.rs:2:", "a.rs:4:"]);
    }

    #[test]
    fn unexpected_root_entry_is_found() {
        let files = [(".ci/run", ""), ("Cargo.toml", ""), ("notes.txt", ""), ("vendor/a/b", "")];
        finds(strange_root_entries, &files, &["notes.txt", "vendor"]);
    }

    #[test]
    fn machine_specific_path_is_found() {
        let text = format!("a\nsee {}x\nhttps://host/a{0}\n~{0}", concat!("/wo", "rk/"));
        finds(machine_paths, &[("README.md", &text)], &["README.md:2:", "README.md:4:"]);
    }

    #[test]
    fn unsafe_code_is_found() {
        let files = [
            ("src/store/a.rs", "#![deny(unsafe_code)] // unsafe\nfn f() { \"unsafe\"; }"),
            ("src/store/b.rs", "fn f() { unsafe { g() } }"),
        ];
        finds(unsafe_code, &files, &["src/store/b.rs"]);
    }

    #[test]
    fn missing_module_header_is_found() {
        let files = [("src/a/mod.rs", "//! Owns a.\n"), ("src/b/mod.rs", "mod c;")];
        finds(undocumented_modules, &files, &["src/b/mod.rs"]);
    }

    #[test]
    fn golden_file_changes_are_found() {
        let sum = hex(sha256(b"same"));
        let list = format!("{sum}  same\n{sum}  changed\n{sum}  removed\n");
        finds(
            changed_golden_files,
            &[
                ("tests/fixtures/golden/SHA256SUMS", &list),
                ("tests/fixtures/golden/changed", "other"),
                ("tests/fixtures/golden/new/one", "same"),
                ("tests/fixtures/golden/same", "same"),
            ],
            &["changed: a golden file is never edited", "  new/one`", "removed: a golden"],
        );
    }

    #[test]
    fn comments_and_literals_are_distinguished_from_code() {
        for (text, wanted) in [
            ("a // b\nc", "a     \nc"),
            ("a /* b /* c */ d */ e", "a                   e"),
            (r#"f("x\"y", z)"#, r#"f("    ", z)"#),
            ("r#\"a\"b\"# c", "         c"),
            ("'a' 'b '\"' b'\\'' c", "' ' 'b ' ' b'  ' c"),
            ("fn f<'a>(x: &'a str)", "fn f<'a>(x: &'a str)"),
        ] {
            assert_eq!(code(text), wanted, "{text}");
        }
    }
}

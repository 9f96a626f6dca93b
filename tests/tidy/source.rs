//! Reduces Rust files to the code that the rules search: no comments, literals or tests.

use std::collections::BTreeSet;

use crate::{Tree, is_rust};

/// Marks code that only tests use, also those of other crates. It counts as test code.
const TEST_DOUBLE: &str = r#"#[cfg(any(test, feature = "testing"))]"#;

/// Returns the Rust files under `src/`, with comments and the contents of literals blanked.
pub fn sources(tree: &Tree) -> impl Iterator<Item = (&str, String)> {
    tree.iter().filter(|(path, _)| path.starts_with("src/") && is_rust(path)).map(
        |(path, bytes)| {
            let text = String::from_utf8_lossy(bytes).replace(TEST_DOUBLE, "#[cfg(test)]");
            (path.as_str(), code(&text))
        },
    )
}

/// Replaces comments and the contents of string and character literals with spaces, preserving line
/// breaks and quotes.
pub fn code(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let blank = |c: char| if c == '\n' { '\n' } else { ' ' };
    let at = |i: usize| chars.get(i).copied().unwrap_or('\0');
    let mut i = 0;
    while i < chars.len() {
        let word_before = i > 0 && (at(i - 1).is_alphanumeric() || at(i - 1) == '_');
        let mut end = i;
        let mut keep_ends = false;
        if at(i) == '/' && at(i + 1) == '/' {
            while end < chars.len() && at(end) != '\n' {
                end += 1;
            }
        } else if at(i) == '/' && at(i + 1) == '*' {
            let mut depth = 0;
            while end < chars.len() {
                match (at(end), at(end + 1)) {
                    ('/', '*') => (depth, end) = (depth + 1, end + 2),
                    ('*', '/') => (depth, end) = (depth - 1, end + 2),
                    _ => end += 1,
                }
                if depth == 0 {
                    break;
                }
            }
        } else if at(i) == 'r'
            && matches!(at(i + 1), '"' | '#')
            && (!word_before || at(i - 1) == 'b')
        {
            let hashes = (i + 1..chars.len()).take_while(|j| at(*j) == '#').count();
            if at(i + 1 + hashes) == '"' {
                end = i + 2 + hashes;
                while end < chars.len()
                    && !(at(end) == '"' && (1..=hashes).all(|j| at(end + j) == '#'))
                {
                    end += 1;
                }
                end += 1 + hashes;
            }
        } else if at(i) == '"' {
            end = i + 1;
            while end < chars.len() && at(end) != '"' {
                end += if at(end) == '\\' { 2 } else { 1 };
            }
            end += 1;
            keep_ends = true;
        } else if at(i) == '\'' && (at(i + 1) == '\\' || at(i + 2) == '\'') {
            // A character literal, not a lifetime.
            end = i + if at(i + 1) == '\\' { 3 } else { 2 };
            while end < chars.len() && at(end) != '\'' {
                end += 1;
            }
            end += 1;
            keep_ends = true;
        }

        let end = end.min(chars.len());
        if end == i {
            out.push(at(i));
            i += 1;
            continue;
        }

        for j in i..end {
            let is_end = j == i || j + 1 == end;
            out.push(if keep_ends && is_end { at(j) } else { blank(at(j)) });
        }
        i = end;
    }

    out
}

/// Blanks every item marked `#[cfg(test)]`.
fn without_tests(code: &str) -> String {
    let mut out = code.to_owned();
    let mut from = 0;
    while let Some(found) = out[from..].find("#[cfg(test)]") {
        let start = from + found;
        let mut end = start + "#[cfg(test)]".len();
        let mut depth = 0usize;
        let mut parens = 0usize;
        for (offset, c) in out[end..].char_indices() {
            match c {
                '{' => depth += 1,
                '}' => depth = depth.saturating_sub(1),
                '(' | '[' => parens += 1,
                ')' | ']' => parens = parens.saturating_sub(1),
                _ => {}
            }

            let ends_item = matches!(c, '}' | ';') && depth == 0 && parens == 0;
            if ends_item {
                end += offset + 1;
                break;
            }
        }

        let blanked: String =
            out[start..end].chars().map(|c| if c == '\n' { '\n' } else { ' ' }).collect();
        // Blanking preserves the character count, but multi-byte characters change the byte length.
        let length = blanked.len();
        out.replace_range(start..end, &blanked);
        from = start + length;
    }

    out
}

/// Returns the files of modules declared with `#[cfg(test)]`, including their submodules.
fn test_files(tree: &Tree) -> BTreeSet<String> {
    let mut files = BTreeSet::new();
    for (path, code) in sources(tree) {
        let folder = match path.rsplit_once('/') {
            Some((folder, "mod.rs" | "lib.rs" | "main.rs")) => folder.to_owned(),
            _ => path.trim_end_matches(".rs").to_owned(),
        };

        let mut lines = code.lines().map(str::trim).peekable();
        while let Some(line) = lines.next() {
            if line != "#[cfg(test)]" {
                continue;
            }
            let item = lines.peek().and_then(|item| item.split_once("mod "));
            let name = item
                .filter(|(visibility, _)| visibility.is_empty() || visibility.starts_with("pub"))
                .and_then(|(_, name)| name.strip_suffix(';'));
            files.extend(name.map(|name| format!("{folder}/{name}")));
        }
    }

    let below = |path: &String| {
        files.iter().any(|test| {
            path.strip_prefix(test.as_str())
                .is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
        })
    };
    tree.keys().filter(|path| below(path)).cloned().collect()
}

/// Returns the sources with test files and test items removed.
pub fn production(tree: &Tree) -> Vec<(&str, String)> {
    let tests = test_files(tree);
    sources(tree)
        .filter(|(path, _)| !tests.contains(*path))
        .map(|(path, code)| (path, without_tests(&code)))
        .collect()
}

//! Checks the links between the Markdown pages.

use std::collections::BTreeSet;

use super::Tree;

fn pages(tree: &Tree) -> impl Iterator<Item = (&str, &str)> {
    let is_page = |path: &str| {
        path.rsplit_once('.').is_some_and(|(_, extension)| extension == "md")
            && !path.starts_with("tests/fixtures/")
    };
    tree.iter()
        .filter(move |(path, _)| is_page(path))
        .map(|(path, bytes)| (path.as_str(), std::str::from_utf8(bytes).unwrap()))
}

/// Returns the repository path and the anchor of each local link on a page.
fn links<'t>(page: &'t str, text: &'t str) -> impl Iterator<Item = (String, &'t str)> {
    let targets = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    targets.filter(|target| !target.contains([':', ' '])).map(move |target| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let mut parts: Vec<&str> = page.split('/').collect();
        if !file.is_empty() {
            parts.pop();
            for part in file.split('/') {
                if part == ".." {
                    parts.pop();
                } else {
                    parts.push(part);
                }
            }
        }

        (parts.join("/"), anchor)
    })
}

fn has_heading(page: &[u8], anchor: &str) -> bool {
    String::from_utf8_lossy(page).lines().filter(|line| line.starts_with('#')).any(|line| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).eq(anchor.chars())
    })
}

/// Reports links to missing files or headings, and pages of the manual that nothing links to.
pub(super) fn broken_links(tree: &Tree) -> Vec<String> {
    let mut found = Vec::new();
    let mut linked = BTreeSet::new();
    for (page, text) in pages(tree) {
        for (target, anchor) in links(page, text) {
            match tree.get(&target) {
                None => found.push(format!("{page}: there is no file {target}")),
                Some(bytes) if !anchor.is_empty() && !has_heading(bytes, anchor) => {
                    found.push(format!("{page}: {target} has no heading #{anchor}"));
                }
                Some(_) => {}
            }

            if target != page {
                linked.insert(target);
            }
        }
    }

    let manual = pages(tree).map(|(page, _)| page).filter(|page| page.starts_with("src/docs/"));
    let unlinked = manual.filter(|page| !linked.contains(*page));
    found.extend(unlinked.map(|page| format!("{page}: no page links to it")));
    found
}

//! Splits a policy as people type it into `key=value` pairs.
//!
//! Keys ignore case. Commas, semicolons and whitespace separate pairs, and also the items of a
//! list. The *canonical* form, which is the stored one, has only commas between pairs and slashes
//! between items.

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::word::keyword;

/// The keys whose value is a list.
const LIST_KEYS: [&str; 4] = ["weights", "prefer", "exclude", "tiers"];
const SEPARATORS: [char; 3] = [',', ';', '\n'];

/// One `key=value` pair, in canonical form.
#[derive(Debug)]
pub(super) struct Pair {
    pub key: String,
    pub value: String,
}

/// Splits a rule into its leading policy name, if any, and its `key=value` parts.
#[must_use]
pub fn split_rule(rule: &str) -> (Option<&str>, &str) {
    let is_separator = |c: char| SEPARATORS.contains(&c) || c.is_whitespace();
    let text = rule.trim_start();
    let (first, rest) = text.split_once(is_separator).unwrap_or((text, ""));
    let is_name = !first.is_empty() && !first.contains('=') && !rest.trim_start().starts_with('=');
    if is_name { (Some(first), rest) } else { (None, rule) }
}

/// Splits `text`, which has no policy name, into pairs. A key may occur more than once.
pub(super) fn pairs(text: &str) -> Result<Vec<Pair>> {
    let mut pairs: Vec<Pair> = Vec::new();
    for segment in unquoted(text).split(SEPARATORS) {
        // Each pair extends from its key to the next key, or to the end of the segment.
        let mut bounds = key_offsets(segment);
        bounds.push(segment.len());

        let before_first_key = segment[..bounds[0]].trim();
        if !before_first_key.is_empty() {
            continue_list(pairs.last_mut(), before_first_key)?;
        }

        for range in bounds.windows(2) {
            let (key, value) = segment[range[0]..range[1]].split_once('=').unwrap_or_default();
            let key = keyword(key);
            pairs.push(Pair { value: canonical_value(&key, unquoted(value)), key });
        }
    }

    Ok(pairs)
}

/// Appends `items`, which follow a separator and have no key, to the list in the `previous` pair,
/// as in `prefer=a,b`. Fails if that pair is not a list with at least one item.
fn continue_list(previous: Option<&mut Pair>, items: &str) -> Result<()> {
    match previous {
        Some(list) if LIST_KEYS.contains(&list.key.as_str()) && !list.value.is_empty() => {
            list.value.extend(["/", &canonical_value(&list.key, items)]);
            Ok(())
        }
        _ => Err(usage(format!(
            "`{items}` is not key=value, as in min=2,target=3,max=5,level=QUORUM"
        ))),
    }
}

/// Returns where each key starts. The options of a tier (`ssd:1:until=30d`) are not keys.
fn key_offsets(segment: &str) -> Vec<usize> {
    let is_word = |c: char| !c.is_whitespace() && !matches!(c, ':' | '/' | '=');
    let mut offsets = Vec::new();
    for (equals, _) in segment.match_indices('=') {
        let through_key = segment[..equals].trim_end();
        let before = through_key.trim_end_matches(is_word);
        // A key is a non-empty word that follows whitespace or nothing, but not a tier's colon.
        let is_key = before.len() < through_key.len()
            && before.chars().next_back().is_none_or(char::is_whitespace)
            && !before.trim_end().ends_with(':');
        if is_key {
            offsets.push(before.len());
        }
    }
    offsets
}

/// Trims `text`, and removes one pair of quotes that encloses it.
fn unquoted(text: &str) -> &str {
    let text = text.trim();
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).map_or(text, str::trim)
}

/// Removes the spaces around the punctuation of a list, and separates its items with slashes.
fn canonical_value(key: &str, value: &str) -> String {
    if !LIST_KEYS.contains(&key) {
        return value.to_owned();
    }
    let mut value = value.to_owned();
    for mark in ["/", ":", "="] {
        value = value.split(mark).map(str::trim).collect::<Vec<_>>().join(mark);
    }
    // In a tier, a space belongs to a duration: `until=30 days`.
    if key == "tiers" { value } else { value.split_whitespace().collect::<Vec<_>>().join("/") }
}

/// Fails if `text` gives one key two different values. Stored policies are exempt: there, the last
/// value applies.
pub(super) fn ensure_no_conflicting_keys(text: &str) -> Result<()> {
    let pairs = pairs(text)?;
    for (index, Pair { key, value }) in pairs.iter().enumerate() {
        let differs = |other: &&Pair| other.key == *key && !other.value.eq_ignore_ascii_case(value);
        if let Some(first) = pairs[..index].iter().find(differs) {
            let first = &first.value;
            let remedy = if LIST_KEYS.contains(&key.as_str()) {
                format!("for both, write {key}={first}/{value}")
            } else {
                "keep one".to_owned()
            };
            return Err(usage(format!(
                "`{key}` is set twice, to `{first}` and to `{value}`; {remedy}"
            )));
        }
    }

    Ok(())
}

/// Returns the canonical form of a rule, with the last value of each key. Text that does not parse
/// is returned as it is, for validation to reject.
pub fn canonical_rule(rule: &str) -> String {
    let (name, rest) = split_rule(unquoted(rule));
    let Ok(pairs) = pairs(rest) else { return rule.to_owned() };

    let mut parts = Vec::new();
    parts.extend(name.map(str::to_ascii_lowercase));
    for (index, Pair { key, value }) in pairs.iter().enumerate() {
        let is_overridden = pairs[index + 1..].iter().any(|later| later.key == *key);
        if !is_overridden {
            parts.push(format!("{key}={value}"));
        }
    }

    // Spaces after commas are part of the stored form too, so such text is kept as it was typed.
    let is_unchanged = rule.split(',').map(str::trim).eq(parts.iter().map(String::as_str));
    if is_unchanged { rule.to_owned() } else { parts.join(",") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::policy::Policy;
    use crate::policy::book::{PolicyBook, check_definition};

    #[test]
    fn typed_policies_equal_their_canonical_form() {
        for (typed, canonical) in [
            ("Level=quorum, min = 2", "level=quorum,min=2"),
            ("min=1 target=2", "min=1,target=2"),
            (" MIN =1;\tTarget= 2;\r\n", "min=1,target=2"),
            ("\"min=1,target=2\"", "min=1,target=2"),
            ("wait-on='FSYNC'", "wait_on=FSYNC"),
            ("prefer=b,c, min=1", "prefer=b/c,min=1"),
            ("prefer=b c exclude= min=1", "prefer=b/c,exclude=,min=1"),
            ("strategy=custom weights=a: 3, b:1", "strategy=custom,weights=a:3/b:1"),
            (
                "tiers=ssd:1: until = 30 days, disk:2:by=age",
                "tiers=ssd:1:until=30 days/disk:2:by=age",
            ),
            ("min=1, target=2", "min=1, target=2"),
        ] {
            assert_eq!(canonical_rule(typed), canonical);
            assert_eq!(typed.parse::<Policy>().unwrap(), canonical.parse().unwrap(), "{typed}");
        }
        assert_eq!(canonical_rule("Archive; min = 1"), "archive,min=1");
        assert_eq!(split_rule("min = 1"), (None, "min = 1"));
    }

    #[test]
    fn errors_say_what_to_write() {
        for (text, hint) in [
            ("min=2,min=3", "`min` is set twice, to `2` and to `3`"),
            ("prefer=a,prefer=b", "write prefer=a/b"),
            ("target=1", "min=2 (inherited), target=1, max=5 (inherited); write min=1,target=1"),
            ("min=4", "write min=4,target=4"),
            ("min=7", "write min=7,target=7,max=7"),
            ("max=1", "write min=1,target=1,max=1"),
            ("taget=3", "did you mean `target`?"),
            ("min=2,3", "`3` is not key=value"),
        ] {
            let error = text.parse::<Policy>().unwrap_err().to_string();
            assert!(error.contains(hint), "{text}: {error}");
        }
    }

    #[test]
    fn stored_duplicates_keep_their_last_value() {
        let base = Policy::default();
        let text = "min=1,min=3";
        let book = PolicyBook::new(Vec::new());
        book.define(&base, &BTreeMap::from([("old".to_owned(), text.to_owned())])).unwrap();
        for rule in ["old", text] {
            assert_eq!(book.resolve(&base, &[rule.to_owned()]).policy.min, 3, "{rule}");
        }
        assert!(book.check_rule(&base, &base, text).is_err());
        assert!(check_definition(&base, "new", text).is_err());
    }
}

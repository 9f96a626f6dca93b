//! Parses keywords, and suggests the intended one after a typing error.

use crate::types::error::{Result, usage};

/// Parses `true`, `yes`, `on` or `1` and their opposites, in any case.
pub(crate) fn parse_bool(text: &str) -> Result<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(usage(format!("`{}` is not a boolean: use true or false", text.trim()))),
    }
}

/// Returns the form in which keywords are compared: trimmed, lower case, and with `_` for `-`.
pub(crate) fn keyword(text: &str) -> String {
    text.trim().to_ascii_lowercase().replace('-', "_")
}

/// Returns the candidate that `word` most likely stands for, if any is close. A candidate that
/// only adds words (`grace_s` for `grace`) wins over one with a few different letters (`rate`).
pub(crate) fn closest<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let word = keyword(word);
    let contains_words =
        |long: &str, short: &str| format!("_{long}_").contains(&format!("_{short}_"));
    let scored = candidates.into_iter().filter_map(|candidate| {
        let normalized = keyword(candidate);
        let distance = strsim::damerau_levenshtein(&word, &normalized);
        let stem = normalized.rsplit_once('_').map_or(normalized.as_str(), |(stem, _)| stem);
        // Lower ranks win: a single typing error, then added or omitted words, then up to a third
        // of the letters wrong, then a match of everything before the candidate's last word.
        let rank = if distance <= 1 && normalized.len() > 2 {
            0
        } else if contains_words(&normalized, &word) || contains_words(&word, &normalized) {
            1
        } else if distance <= word.len().max(normalized.len()) / 3 {
            2
        } else if stem.len() > 3 && word.starts_with(stem) {
            3
        } else {
            return None;
        };
        Some((rank, distance, candidate))
    });
    scored.min().map(|(_, _, candidate)| candidate)
}

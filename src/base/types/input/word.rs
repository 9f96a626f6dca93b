//! Parses keywords, and suggests the intended one after a typing error.

use crate::types::error::{Result, usage};

/// Parses `true`, `yes`, `on` or `1` and their opposites, in any case.
pub fn parse_bool(text: &str) -> Result<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(usage(format!("`{}` is not a boolean: use true or false", text.trim()))),
    }
}

/// Returns the form in which keywords are compared: trimmed, lower case, and with `_` for `-`.
pub fn keyword(text: &str) -> String {
    text.trim().to_ascii_lowercase().replace('-', "_")
}

/// Returns the candidate that `word` most likely stands for, if any is close. A candidate that
/// only adds words (`grace_s` for `grace`) wins over one with a few different letters (`rate`).
pub fn closest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = keyword(word);
    let scored = candidates.into_iter().filter_map(|candidate| {
        let normalized = keyword(candidate);
        let distance = strsim::damerau_levenshtein(&word, &normalized);
        let similarity = classify(&word, &normalized, distance)?;
        Some((similarity, distance, candidate))
    });
    scored.min().map(|(_, _, candidate)| candidate)
}

/// The ways in which a candidate can resemble the typed word, from the best match to the worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Similarity {
    /// They differ by at most one typing error.
    SingleTypo,
    /// One is the other with whole words added.
    AddedWords,
    /// Up to a third of the letters are wrong.
    SeveralTypos,
    /// The typed word starts with the candidate, without the last word if it has several.
    SameStem,
}

/// Compares two normalized keywords, given their edit `distance`. Returns `None` if they are not
/// similar.
fn classify(word: &str, candidate: &str, distance: usize) -> Option<Similarity> {
    let contains_words =
        |long: &str, short: &str| format!("_{long}_").contains(&format!("_{short}_"));
    let stem = candidate.rsplit_once('_').map_or(candidate, |(stem, _)| stem);

    if distance <= 1 && candidate.len() > 2 {
        Some(Similarity::SingleTypo)
    } else if contains_words(candidate, word) || contains_words(word, candidate) {
        Some(Similarity::AddedWords)
    } else if distance <= word.len().max(candidate.len()) / 3 {
        Some(Similarity::SeveralTypos)
    } else if stem.len() > 3 && word.starts_with(stem) {
        Some(Similarity::SameStem)
    } else {
        None
    }
}

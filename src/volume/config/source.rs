//! The text of `cairn.toml`: decodes it, and finds the line of a key for error messages.
//!
//! Deserialized values have no positions, so a [`Source`] keeps the parsed document with its spans.
//! A key is given as a path of names and array indexes, such as `["hooks", "0", "on"]`. For a file
//! that is not valid TOML, the error names the likely typing mistake.

use std::path::Path;

use cairnfs_base::types::input::encoding::decode_text;
use cairnfs_base::types::input::word::parse_bool;
use toml_edit::{Document, DocumentMut, Item};

use super::error::ConfigError;

/// Decodes the bytes of the file at `path`.
pub(super) fn decode(path: &Path, bytes: &[u8]) -> Result<String, ConfigError> {
    decode_text(bytes)
        .map_err(|reason| ConfigError::Invalid { path: path.to_owned(), reason: reason.into() })
}

/// A file that is valid TOML.
pub(super) struct Source<'a> {
    path: &'a Path,
    document: Document<&'a str>,
    /// Whether errors name their line.
    shows_lines: bool,
}

impl<'a> Source<'a> {
    pub(super) fn parse(path: &'a Path, text: &'a str) -> Result<Self, ConfigError> {
        match Document::parse(text) {
            Ok(document) => Ok(Self { path, document, shows_lines: true }),
            Err(error) => Err(ConfigError::Invalid {
                path: path.to_owned(),
                reason: syntax_error(text, &error),
            }),
        }
    }

    /// Leaves the line numbers out of errors, for text that has not been written to the file.
    pub(super) fn without_lines(self) -> Self {
        Self { shows_lines: false, ..self }
    }

    pub(super) fn text(&self) -> &str {
        self.document.raw()
    }

    pub(super) fn into_document(self) -> DocumentMut {
        self.document.into_mut()
    }

    /// Returns the float at `key` as it is written. The parsed value has lost its trailing zeros,
    /// which show that `500.000` may mean 500,000.
    pub(super) fn float_text(&self, key: &[&str]) -> Option<&str> {
        let item = key.iter().try_fold(self.document.as_item(), |item, part| {
            item.get(part).or_else(|| item.get(part.parse::<usize>().ok()?))
        })?;
        if item.is_float() { self.text().get(item.span()?) } else { None }
    }

    /// Returns the byte offset of `key`, whose parts are names or array indexes. If the file has
    /// only the first parts of `key`, returns the offset of the last of those.
    fn offset_of(&self, key: &[&str]) -> Option<usize> {
        let mut item = Some(self.document.as_item());
        let mut offset = None;
        for part in key {
            let entry = item.and_then(Item::as_table_like).and_then(|t| t.get_key_value(part));
            item = match entry {
                Some((_, value)) => Some(value),
                None => part.parse::<usize>().ok().and_then(|index| item?.get(index)),
            };

            // An array element has no key, so its own position is used.
            let span = entry.and_then(|(key, _)| key.span()).or_else(|| item?.span());
            offset = span.map(|span| span.start).or(offset);
        }

        offset
    }

    /// Returns an error that names the line of `key`.
    pub(super) fn error(&self, key: &[&str], reason: impl Into<String>) -> ConfigError {
        let reason = match self.offset_of(key) {
            Some(offset) if self.shows_lines => {
                format!("line {}: {}", line_at(self.text(), offset), reason.into())
            }
            _ => reason.into(),
        };
        ConfigError::Invalid { path: self.path.to_owned(), reason }
    }
}

/// Returns the number, counted from 1, of the line that has the byte at `offset`.
fn line_at(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// Describes a TOML syntax error by line and key. It does not quote the value, which may be a
/// webhook's private URL.
fn syntax_error(text: &str, error: &toml_edit::TomlError) -> String {
    let cause = error.message().trim().replace('\n', "; ");
    let Some(span) = error.span() else { return cause };
    let line_number = line_at(text, span.start);
    let line = text.lines().nth(line_number - 1).unwrap_or_default().trim();
    let is_key = |key: &str| key.chars().all(|c| c.is_alphanumeric() || "_-.".contains(c));
    if let Some((key, value)) = line.split_once('=').filter(|(key, _)| is_key(key.trim())) {
        let key = key.trim();
        let value = value.split('#').next().unwrap_or_default().trim();
        return format!(
            "line {line_number}: {key}: {}",
            assignment_mistake(line, key, value, cause)
        );
    }
    format!("line {line_number}: {cause}{}", hint_for_line(line, &cause))
}

/// Names the likely mistake in a `key = value` line. `cause` is the parser's own message.
fn assignment_mistake(line: &str, key: &str, value: &str, cause: String) -> String {
    const TYPOGRAPHIC_QUOTES: [char; 5] =
        ['\u{201c}', '\u{201d}', '\u{2018}', '\u{2019}', '\u{201e}'];
    const NO_BREAK_SPACE: char = '\u{a0}';

    if cause.contains("duplicate") {
        "the key is set twice; keep one".to_owned()
    } else if line.contains(TYPOGRAPHIC_QUOTES) {
        "the value has typographic quotes; use straight ones (\")".to_owned()
    } else if line.contains(NO_BREAK_SPACE) {
        "the line has a no-break space; type it again with ordinary spaces".to_owned()
    } else if value.is_empty() {
        "the value is missing".to_owned()
    } else if value.len() > 1
        && let Ok(boolean) = parse_bool(value)
    {
        format!("write {boolean}, in lower case")
    } else if value.starts_with(['"', '\'', '[', '{']) {
        cause
    } else {
        format!("a value that is not a plain number needs quotes, as in {key} = \"...\"")
    }
}

/// Returns the advice to append to the parser's message, for a line that is not an assignment.
fn hint_for_line(line: &str, cause: &str) -> &'static str {
    if line.starts_with('[') && cause.contains("duplicate") {
        "; this section appears twice, so move its keys into the first one"
    } else if line.starts_with("```") {
        "; delete the Markdown code fence"
    } else if line.starts_with([';', '/']) {
        "; start a comment with #"
    } else if line.starts_with('[') {
        ""
    } else {
        "; write key = value"
    }
}

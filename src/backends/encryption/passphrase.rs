//! Reads the passphrases of backends and of backups, and derives the text that a key is made from.
//!
//! A new key uses the *canonical* form of the text: without trailing whitespace, and in Unicode
//! normalization form C. The same words then open it, however they were typed or saved. An earlier
//! release used the text unchanged, so other forms are tried as well when a key is opened.

use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::Secret;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::encoding::{BYTE_ORDER_MARK, NUL_MESSAGE, decode_text};
use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};

pub const BACKEND_VARIABLE: &str = "CAIRN_PASSPHRASE";
const FILE_VARIABLE: &str = "CAIRN_PASSPHRASE_FILE";
const COMMAND_VARIABLE: &str = "CAIRN_PASSPHRASE_COMMAND";
/// The variables that supply the passphrase of backends, in the order of their precedence.
pub const BACKEND_VARIABLES: [&str; 3] = [BACKEND_VARIABLE, FILE_VARIABLE, COMMAND_VARIABLE];

const COMMENT_MARKS: [&str; 3] = ["#", ";", "//"];
const EMPTY_MESSAGE: &str = "the passphrase is empty";

/// A passphrase as the user has supplied it.
#[derive(Debug, Clone)]
pub struct Passphrase {
    /// The text as it was given, with any trailing whitespace. For a file that contains a NUL, it
    /// is the whole file (see [`Self::has_nul`]).
    given: Secret,
    /// The text looks like a comment (see [`starts_with_comment`]). It may open an existing key,
    /// but must not protect a new one.
    is_comment: bool,
}

/// Returns whether the first line looks like a comment on the lines below it.
pub fn starts_with_comment(text: &str) -> bool {
    let mut lines = text.split(['\n', '\r']).map(str::trim);
    let first = lines.next().unwrap_or_default();
    COMMENT_MARKS.iter().any(|mark| first.starts_with(mark)) && lines.any(|line| !line.is_empty())
}

/// Returns `text` without trailing whitespace, and without the lines after a lone carriage return,
/// which is a line end in old files.
fn trimmed(text: &str) -> &str {
    let text = text.trim_end();
    if text.contains('\n') {
        return text;
    }
    text.split('\r').next().unwrap_or(text).trim_end()
}

fn canonical(text: &str) -> String {
    ComposingNormalizerBorrowed::new_nfc().normalize(trimmed(text)).into_owned()
}

impl Passphrase {
    /// Uses all of `text` as the passphrase. Fails if it is empty.
    pub fn new(text: &str, is_comment: bool) -> Result<Self> {
        if text.is_empty() {
            return Err(usage(EMPTY_MESSAGE));
        }
        Ok(Self { given: Secret::new(text.to_owned()), is_comment })
    }

    /// Takes the first line of `text`.
    pub fn first_line(text: &str) -> Result<Self> {
        let is_comment = false;
        Self::new(text.lines().next().unwrap_or_default(), is_comment)
    }

    /// Takes the first line of `text`, and records whether it looks like a comment.
    fn of_file_text(text: &str) -> Result<Self> {
        Ok(Self { is_comment: starts_with_comment(text), ..Self::first_line(text)? })
    }

    /// Takes the first line of a file's content, which is UTF-8, or UTF-16 with a byte order mark.
    pub fn of_file(bytes: &[u8]) -> Result<Self> {
        // Valid UTF-8 bypasses `decode_text`, because a carriage return or a NUL may be part of the
        // passphrase of an existing key.
        match std::str::from_utf8(bytes) {
            Ok(text) if text.contains('\0') => Self::new(text, starts_with_comment(text)),
            Ok(text) => Self::of_file_text(text.trim_start_matches(BYTE_ORDER_MARK)),
            Err(_) => Self::of_file_text(&decode_text(bytes)?),
        }
    }

    /// Takes the first line of the text that `source` supplies.
    pub fn read(source: &SecretSource) -> Result<Self> {
        Self::of_file_text(source.read().map_err(usage)?.expose())
    }

    /// Reads the passphrase of backends that the environment names, if any.
    pub fn in_environment() -> Result<Option<Self>> {
        let source = if std::env::var_os(BACKEND_VARIABLE).is_some() {
            SecretSource::Variable(BACKEND_VARIABLE.to_owned())
        } else if let Ok(path) = std::env::var(FILE_VARIABLE) {
            SecretSource::File(path.into())
        } else if let Ok(command) = std::env::var(COMMAND_VARIABLE) {
            SecretSource::Command(command)
        } else {
            return Ok(None);
        };
        Self::read(&source).map(Some)
    }

    pub fn given(&self) -> &str {
        self.given.expose()
    }

    pub fn is_comment(&self) -> bool {
        self.is_comment
    }

    /// Returns whether the text contains a NUL, so that it is probably UTF-16 without a byte order
    /// mark. It may open an existing key, but must not protect a new one.
    pub fn has_nul(&self) -> bool {
        self.given().contains('\0')
    }

    /// Returns the text to protect a new key with.
    pub fn for_new_key(&self) -> Result<Secret> {
        if self.has_nul() {
            return Err(usage(format!("cannot use the passphrase: {NUL_MESSAGE}")));
        }
        if self.is_comment {
            let problem = "the first line of the passphrase's source looks like a comment, and \
                           would become the passphrase";
            return Err(usage(problem).with_hint("keep only the passphrase there"));
        }
        let text = canonical(self.given());
        if text.is_empty() { Err(usage(EMPTY_MESSAGE)) } else { Ok(Secret::new(text)) }
    }

    /// Returns the distinct texts that an existing key may be protected with, the likeliest first.
    pub fn forms(&self) -> Vec<Secret> {
        let mut texts = vec![self.given()];
        if self.has_nul() {
            // Releases made keys from the first line of such a file, with or without its mark.
            let line = self.given().lines().next().unwrap_or_default();
            texts = vec![line.trim_start_matches(BYTE_ORDER_MARK), line, self.given()];
        }

        let mut forms: Vec<Secret> = Vec::new();
        for text in texts {
            let composed = canonical(text);
            let decomposed = DecomposingNormalizerBorrowed::new_nfd().normalize(trimmed(text));
            for form in [composed.as_str(), text.trim_end(), text, &*decomposed] {
                if !form.is_empty() && forms.iter().all(|earlier| earlier.expose() != form) {
                    forms.push(Secret::new(form.to_owned()));
                }
            }
        }
        forms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forms(bytes: &[u8]) -> Vec<String> {
        let forms = Passphrase::of_file(bytes).unwrap().forms();
        forms.iter().map(|form| form.expose().to_owned()).collect()
    }

    #[test]
    fn files_as_editors_save_them_give_one_key() {
        let utf16: Vec<u8> =
            "\u{feff}café x\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let texts = [
            "café x",
            "café x\n",
            "\u{feff}café x \t\r\n",
            "café x\rnote\r",
            "cafe\u{301} x\nnote",
        ];
        for bytes in texts.map(str::as_bytes).into_iter().chain([&utf16[..]]) {
            let key = Passphrase::of_file(bytes).unwrap().for_new_key().unwrap();
            assert_eq!(key.expose(), "café x", "{bytes:?}");
        }
    }

    #[test]
    fn released_forms_are_tried_too() {
        assert_eq!(forms(b"plain\n"), ["plain"]);
        assert_eq!(forms(b"spaces  \n"), ["spaces", "spaces  "]);
        assert_eq!(forms(b"old\rmac\r"), ["old", "old\rmac", "old\rmac\r"]);
        assert_eq!(forms(b" \n"), [" "]);
        assert_eq!(forms("é".as_bytes()), ["é", "e\u{301}"]);
        assert_eq!(forms("e\u{301}".as_bytes()), ["é", "e\u{301}"]);
        assert_eq!(forms(b"nul\0\0x"), ["nul\0\0x"]);
    }

    #[test]
    fn text_with_nul_opens_a_key_but_creates_none() {
        for (text, released_form) in [
            ("p\0w\0\n\0", "p\0w\0"),
            // In UTF-16, a line of Cyrillic letters has its only NUL after the line feed.
            ("?\u{4}0\u{4}\n\0", "?\u{4}0\u{4}"),
            ("\u{feff}a\0b\r\n", "a\0b"),
            ("\u{feff}a\0b\r\n", "\u{feff}a\0b"),
        ] {
            assert!(forms(text.as_bytes()).iter().any(|form| form == released_form), "{text:?}");

            let error = Passphrase::of_file(text.as_bytes()).unwrap().for_new_key().unwrap_err();
            assert!(error.to_string().contains("save the file as UTF-8"), "{text:?}: {error}");
        }

        let error = Passphrase::of_file(b"c\0a\0f\0\xe9\0").unwrap_err();
        assert!(error.to_string().contains("save the file as UTF-8"), "{error}");
    }

    #[test]
    fn comment_opens_a_key_but_creates_none() {
        for text in ["# my backups\nsecret\n", " ; note\r\n\r\nsecret", "// note\rsecret"] {
            let passphrase = Passphrase::of_file(text.as_bytes()).unwrap();
            assert!(
                passphrase.for_new_key().unwrap_err().to_string().contains("comment"),
                "{text}"
            );
            assert!(text.starts_with(passphrase.forms()[0].expose()));
        }

        for text in ["#1 secret\n\n", "secret\n# note\n"] {
            assert!(Passphrase::of_file(text.as_bytes()).unwrap().for_new_key().is_ok(), "{text}");
        }
    }
}

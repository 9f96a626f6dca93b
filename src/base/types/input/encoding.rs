//! Decodes text files as editors save them.

use encoding_rs::{Encoding, UTF_8};

use crate::types::error::{Result, usage};

pub const BYTE_ORDER_MARK: char = '\u{feff}';

/// The error message for text with a NUL. UTF-16 without a byte order mark often is valid UTF-8, so
/// only its NUL bytes reveal it.
pub const NUL_MESSAGE: &str = "the text contains NUL bytes, as UTF-16 without a byte order \
                                      mark does; save the file as UTF-8";

/// Decodes UTF-8, or UTF-16 that starts with a byte order mark. Drops the mark, and converts CRLF
/// and CR line ends to LF. The error never quotes the text, which may be a credential.
pub fn decode_text(bytes: &[u8]) -> Result<String> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if text.contains('\0') {
        return Err(usage(NUL_MESSAGE));
    }
    if is_malformed && encoding == UTF_8 {
        let valid = &bytes[..Encoding::utf8_valid_up_to(bytes)];
        let line = valid.split(|byte| *byte == b'\n').count();
        return Err(usage(format!("line {line}: the text is not UTF-8; save the file as UTF-8")));
    }
    if is_malformed {
        return Err(usage("the text is not valid UTF-16; save the file as UTF-8"));
    }

    let text = text.replace("\r\n", "\n").replace('\r', "\n");

    // A stray mark is invisible, and would become part of a name, a pattern or a secret.
    if let Some(index) = text.lines().position(|line| line.starts_with(BYTE_ORDER_MARK)) {
        return Err(usage(format!(
            "line {}: the line starts with a stray byte order mark (U+FEFF), as in concatenated \
             files; delete that invisible character, and save the file as UTF-8",
            index + 1
        )));
    }
    Ok(text)
}

//! Decodes text files as editors save them.

use crate::types::error::{Result, usage};

/// Decodes UTF-8 or UTF-16, drops a byte order mark, and converts CRLF and CR line ends to LF. The
/// error never quotes the text, which may be a credential.
pub(crate) fn decode_text(bytes: &[u8]) -> Result<String> {
    // UTF-16 starts with a byte order mark, or with an ASCII character whose high byte is zero.
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => {
            decode_utf16(bytes, u16::from_le_bytes).map_err(usage)?
        }
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => {
            decode_utf16(bytes, u16::from_be_bytes).map_err(usage)?
        }
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let valid = &bytes[..error.utf8_error().valid_up_to()];
            let line = valid.split(|byte| *byte == b'\n').count();
            usage(format!("line {line}: the text is not UTF-8; save the file as UTF-8"))
        })?,
    };
    if text.contains('\0') {
        return Err(usage("it contains NUL bytes; save the file as UTF-8 text"));
    }

    // Concatenated files have a byte order mark at the start of a later line.
    let text = text.replace("\r\n", "\n").replace('\r', "\n").replace("\n\u{feff}", "\n");
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Decodes UTF-16 in the byte order of `to_code_unit`.
fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text: Result<String, _> =
        char::decode_utf16(pairs.iter().copied().map(to_code_unit)).collect();
    match text {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err("the text is not valid UTF-16; save the file as UTF-8".into()),
    }
}

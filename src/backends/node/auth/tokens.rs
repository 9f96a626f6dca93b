//! Parses the token file of a storage node or gateway, and maps tokens to roles.

use std::collections::HashMap;

use cairnfs_base::runtime::key_file;
use cairnfs_base::types::error::{Result, usage};

use super::credentials::token_digest;
use crate::peer::wire::Role;

/// Minimum token length. Shorter tokens could be guessed.
const MIN_TOKEN_CHARS: usize = 16;

/// Roles by token digest. Hashing keeps lookup time from revealing how much of a token matched.
#[derive(Debug, Default)]
pub(crate) struct Tokens(HashMap<String, Role>);

/// Parses one `ROLE TOKEN` line. The error describes the problem without quoting the token.
fn parse_line(line: &str) -> Result<(Role, &str), String> {
    let (role_name, token_text) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let role = [Role::Read, Role::Write, Role::Admin]
        .into_iter()
        .find(|role| role.as_str().eq_ignore_ascii_case(role_name))
        .ok_or("expected a role (read, write or admin) and a token")?;

    let token = key_file::value(token_text)?;
    if token.is_empty() || token.starts_with('#') || token.contains(char::is_whitespace) {
        return Err("expected exactly one token after the role".to_owned());
    }
    if token.len() < MIN_TOKEN_CHARS {
        return Err(format!(
            "a token needs at least {MIN_TOKEN_CHARS} characters; generate one with \
             `openssl rand -hex 32`"
        ));
    }
    Ok((role, token))
}

impl Tokens {
    /// Parses `ROLE TOKEN` lines. The token may be quoted, and `#` after a space starts a comment.
    ///
    /// # Errors
    /// Returns the line number and the problem. The message never includes a token.
    pub fn parse(text: &str) -> Result<Self> {
        let mut tokens = HashMap::new();
        for (number, line) in key_file::content_lines(text) {
            let (role, token) =
                parse_line(line).map_err(|cause| usage(format!("line {number}: {cause}")))?;
            if tokens.insert(token_digest(token), role).is_some() {
                return Err(usage(format!("line {number}: duplicate token")));
            }
        }

        if tokens.is_empty() {
            return Err(usage("the file contains no tokens; add a line `admin TOKEN`"));
        }
        Ok(Self(tokens))
    }

    /// Returns the role of `token`, or `None` if it is unknown.
    pub fn role_of(&self, token: &str) -> Option<Role> {
        self.0.get(&token_digest(token)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_lines_parse_as_role_and_token() {
        let text = "# who\nread 0123456789abcdef\n\n admin   fedcba9876543210  # me\n";
        let tokens = Tokens::parse(text).unwrap();
        assert_eq!(tokens.role_of("0123456789abcdef"), Some(Role::Read));
        assert_eq!(tokens.role_of("fedcba9876543210"), Some(Role::Admin));
        assert_eq!(tokens.role_of("0123456789abcdeg"), None);
        assert_eq!(tokens.role_of(""), None);

        let tokens = Tokens::parse("Write \"0123456789abcdef\";\nread 0123456789abcdef#1").unwrap();
        assert_eq!(tokens.role_of("0123456789abcdef"), Some(Role::Write));
        assert_eq!(tokens.role_of("0123456789abcdef#1"), Some(Role::Read));

        for (bad, hint) in [
            ("", "no token"),
            ("# nothing", "no token"),
            ("root 0123456789abcdef", "line 1"),
            ("read", "one token"),
            ("read short", "openssl"),
            ("read \u{201c}0123456789abcdef\u{201d}", "typographic quotes"),
            ("read 0123456789abcdef more", "one token"),
            ("read 0123456789abcdef\nadmin 0123456789abcdef", "line 2"),
        ] {
            let error = Tokens::parse(bad).unwrap_err();
            assert!(
                error.to_string().contains(hint) && !error.to_string().contains("0123456789"),
                "{bad}: {error}"
            );
        }
    }
}

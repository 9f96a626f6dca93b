//! The API tokens of a volume, stored as digests in `tokens.json`.
//!
//! The secret of a token is never stored. Every authenticated request looks up a digest, so the
//! tokens are cached, and the file is read again only when its inode or change time differs. A
//! change replaces the file first, and the cache only after that has succeeded.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnfs_backends::node::auth::credentials::digests_match;
use cairnfs_base::runtime::{SecretSource, replace_file};
use cairnfs_base::types::Timestamp;
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, not_found, usage};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::protocol::auth::Role;

/// Current version of the file format.
const FORMAT: u32 = 2;
const FILE_MODE: u32 = 0o600;
/// Maximum number of tokens. Authentication scans them linearly.
const MAX_TOKENS: usize = 100;
/// Maximum length of a token name, in bytes.
const MAX_NAME_BYTES: usize = 64;

/// Serializes all access to token files, because several [`TokenFile`]s may refer to the same one.
static EDIT_LOCK: Mutex<()> = Mutex::new(());

/// The stored record of a token. It does not include the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// Name of the token's holder or purpose.
    pub name: String,
    /// Role that the token grants.
    pub role: Role,
    /// SHA-256 digest of the secret, in hexadecimal.
    pub sha256: String,
    /// Creation time.
    pub created: Timestamp,
    /// Expiry time, or `None` if the token is valid until revoked.
    pub expires: Option<Timestamp>,
    /// Local user whose file permissions apply (since format 2).
    #[serde(default)]
    pub user: Option<String>,
}

impl Token {
    /// Returns whether the token is unexpired at `now`.
    #[must_use]
    pub fn holds(&self, now: Timestamp) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

/// The contents of `tokens.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Tokens {
    format: u32,
    tokens: Vec<Token>,
}

/// The token file and a cache of its contents. Only the process that holds the volume uses it.
pub struct TokenFile {
    path: PathBuf,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// The state of the file before `tokens` were read. `None` if it is unknown.
    stamp: Option<FileStamp>,
    tokens: Vec<Token>,
}

/// The attributes that change when the file is edited or replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    changed_seconds: i64,
    changed_nanoseconds: i64,
}

fn check_name(name: &str) -> Result<()> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if !name.is_empty() && name.len() <= MAX_NAME_BYTES && name.chars().all(allowed) {
        return Ok(());
    }
    Err(usage(format!(
        "invalid token name `{}`: use up to {MAX_NAME_BYTES} of a-z, A-Z, 0-9, \
         `-`, `_`, `.` and `@`",
        name.escape_debug()
    )))
}

impl TokenFile {
    pub fn new(volume: &Path) -> Self {
        Self { path: volume.join("tokens.json"), cache: Mutex::default() }
    }

    fn file_error(&self, error: impl std::fmt::Display) -> Error {
        failed(format!("{}: {error}", self.path.display()))
    }

    fn read(&self) -> Result<Vec<Token>> {
        #[derive(Deserialize)]
        struct FormatHeader {
            format: u32,
        }

        match fs::symlink_metadata(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(self.file_error(error)),
            Ok(_) => {}
        }

        let text = SecretSource::File(self.path.clone()).read();
        let text = text.map_err(failed)?;
        let damaged = |error: serde_json::Error| {
            let text = format!(
                "{} is damaged ({error}): remove it and create new tokens (`cairn token create`)",
                self.path.display()
            );
            Error::new(ErrorCode::Damaged, text)
        };

        let header: FormatHeader = serde_json::from_str(text.expose()).map_err(damaged)?;
        if header.format > FORMAT {
            let text =
                format!("has format {}, newer than {FORMAT}: use a newer cairn", header.format);
            return Err(self.file_error(text));
        }

        let tokens: Tokens = serde_json::from_str(text.expose()).map_err(damaged)?;
        Ok(tokens.tokens)
    }

    fn write(&self, tokens: &[Token]) -> Result<()> {
        let text = Tokens { format: FORMAT, tokens: tokens.to_vec() };
        let text = serde_json::to_vec_pretty(&text).map_err(|error| self.file_error(error))?;
        replace_file(&self.path, &text, FILE_MODE).map_err(|error| self.file_error(error))
    }

    /// Calls `work` with the current tokens, while no other thread can change the file.
    fn with_tokens<T>(&self, work: impl FnOnce(&mut Vec<Token>) -> Result<T>) -> Result<T> {
        let _edit_lock = EDIT_LOCK.lock();
        let mut cache = self.cache.lock();
        let stamp = fs::symlink_metadata(&self.path).ok().map(|file| FileStamp {
            inode: file.ino(),
            changed_seconds: file.ctime(),
            changed_nanoseconds: file.ctime_nsec(),
        });

        // Without a stamp, the read finds out whether the file is missing or unreadable.
        if stamp.is_none() || cache.stamp != stamp {
            *cache = Cache { stamp, tokens: self.read()? };
        }
        work(&mut cache.tokens)
    }

    pub fn all(&self) -> Result<Vec<Token>> {
        self.with_tokens(|tokens| Ok(tokens.clone()))
    }

    /// Returns the token whose secret has this digest, even if it has expired.
    pub fn find(&self, sha256: &str) -> Result<Option<Token>> {
        self.with_tokens(|tokens| {
            Ok(tokens.iter().find(|token| digests_match(&token.sha256, sha256)).cloned())
        })
    }

    /// Stores a new token. Fails if its name is invalid or taken, or there are too many tokens.
    pub fn add(&self, token: Token) -> Result<()> {
        check_name(&token.name)?;
        self.with_tokens(|tokens| {
            if tokens.iter().any(|existing| existing.name == token.name) {
                return Err(usage(format!(
                    "token `{0}` already exists: choose another name, or run \
                     `cairn token revoke {0}`",
                    token.name
                )));
            }

            if tokens.len() >= MAX_TOKENS {
                return Err(usage(format!("the limit is {MAX_TOKENS} tokens; revoke one first")));
            }

            let mut updated = tokens.clone();
            updated.push(token);
            updated.sort_by(|a, b| a.name.cmp(&b.name));
            self.write(&updated)?;
            *tokens = updated;
            Ok(())
        })
    }

    /// Stores or deletes the token with a digest. Tokens from different nodes may share a name.
    pub fn set(&self, sha256: &str, token: Option<Token>) -> Result<()> {
        self.with_tokens(|tokens| {
            let mut updated = tokens.clone();
            updated.retain(|existing| existing.sha256 != sha256);
            updated.extend(token);
            updated.sort_by(|a, b| a.name.cmp(&b.name));
            self.write(&updated)?;
            *tokens = updated;
            Ok(())
        })
    }

    /// Deletes every token with this name. Fails if there is none.
    pub fn remove(&self, name: &str) -> Result<()> {
        self.with_tokens(|tokens| {
            let mut updated = tokens.clone();
            updated.retain(|token| token.name != name);
            if updated.len() == tokens.len() {
                return Err(not_found(format!(
                    "token `{name}` not found; `cairn token ls` lists the tokens"
                )));
            }

            self.write(&updated)?;
            *tokens = updated;
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn token(name: &str) -> Token {
        Token {
            name: name.to_owned(),
            role: Role::Viewer,
            sha256: "00".repeat(32),
            created: Timestamp::default(),
            expires: None,
            user: None,
        }
    }

    #[test]
    fn token_file_must_be_private() {
        let dir = tempfile::tempdir().unwrap();
        let file = TokenFile::new(dir.path());
        file.add(token("b")).unwrap();
        file.add(token("a")).unwrap();
        let mode = || fs::metadata(&file.path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o600);

        let names: Vec<String> = file.all().unwrap().into_iter().map(|token| token.name).collect();
        assert_eq!(names, ["a", "b"]);
        assert!(file.add(token("a")).unwrap_err().to_string().contains("revoke a"));

        for bad in ["", "a b", "a\nb", &"a".repeat(65)] {
            assert_eq!(file.add(token(bad)).unwrap_err().code, ErrorCode::Usage, "{bad}");
        }

        fs::set_permissions(&file.path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = TokenFile::new(dir.path()).all().unwrap_err();
        assert!(error.to_string().contains("chmod 600"), "{error}");
    }

    #[test]
    fn reads_old_token_files_rejects_newer_or_damaged() {
        let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/golden/tokens-");
        let golden = |format: u32| fs::read_to_string(format!("{golden}{format}.json")).unwrap();
        let text = golden(1);
        let dir = tempfile::tempdir().unwrap();
        let read = |text: &str| {
            let file = TokenFile::new(dir.path());
            fs::write(&file.path, text).unwrap();
            fs::set_permissions(&file.path, fs::Permissions::from_mode(0o600)).unwrap();
            file.all()
        };

        let tokens = read(&text).unwrap();
        let shown: Vec<_> =
            tokens.iter().map(|token| (token.name.as_str(), token.role, token.expires)).collect();
        let expires = Some(Timestamp { seconds: 1_800_000_000, nanoseconds: 0 });
        assert_eq!(shown, [("ann", Role::Admin, None), ("grafana", Role::Viewer, expires)]);

        let users: Vec<_> = read(&golden(2)).unwrap().into_iter().map(|token| token.user).collect();
        assert_eq!(users, [Some("ann".to_owned()), None]);

        let newer = text.replace("\"format\": 1", "\"format\": 3");
        assert!(read(&newer).unwrap_err().to_string().contains("use a newer cairn"));
        assert_eq!(read(&text[..40]).unwrap_err().code, ErrorCode::Damaged);
    }
}

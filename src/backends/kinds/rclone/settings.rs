//! Parses `rclone://REMOTE/PATH` and `gdrive://FOLDER`.
//!
//! An `rclone://` URL names a remote of the user's own rclone configuration. A `gdrive://` URL uses
//! a configuration file that Cairn keeps for each Google account, with a single remote in it.

use std::path::PathBuf;

use cairnfs_base::types::error::{Result, usage};
use percent_encoding::percent_decode_str;
use url::Url;

use super::process::Launcher;
use crate::error::{BackendError, ErrorKind};
use crate::layout::pack;
use crate::settings::flag;

pub(super) const USAGE: &str = "rclone://REMOTE/PATH";
pub(super) const DRIVE_USAGE: &str = "gdrive://FOLDER";
/// The name of the remote in the configuration file of a Drive account.
pub(super) const DRIVE_REMOTE: &str = "drive";
/// The default pack size for Google Drive, which creates about two files a second whatever their
/// size.
const DRIVE_PACK_SIZE: usize = 32 << 20;
const PATH_MAX: usize = 512;

/// Settings parsed from the URL of an rclone or Google Drive backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RcloneSettings {
    /// The name of the remote in rclone's configuration.
    remote: String,
    /// The folder on the remote. It has no trailing slash, and a leading one only if it is
    /// absolute.
    path: String,
    /// Set for Google Drive: the name under which the sign-in is stored.
    pub(super) account: Option<String>,
    program: Option<PathBuf>,
    config: Option<PathBuf>,
    /// Set by `durable=1`: copies count as durable even if rclone does not flush files there.
    pub(super) durable: bool,
    pub(super) pack_size: usize,
}

fn percent_decode(text: &str) -> Result<String> {
    let text = percent_decode_str(text).decode_utf8();
    text.map(String::from).map_err(|_| usage("the address must be valid UTF-8"))
}

/// The percent-decoded host and path of a URL.
struct Address {
    host: String,
    path: String,
}

impl Address {
    /// `url_form` is the correct syntax, for the error message.
    fn parse(url: &Url, url_form: &str) -> Result<Self> {
        if !url.username().is_empty() || url.port().is_some() {
            return Err(usage(format!("write {url_form}, with `@` as %40")));
        }

        let host = percent_decode(url.host_str().unwrap_or_default())?;
        Ok(Self { host, path: percent_decode(url.path())? })
    }
}

fn parse_absolute_path(key: &str, value: &str) -> Result<PathBuf> {
    let path = PathBuf::from(value);
    if path.is_absolute() {
        Ok(path)
    } else {
        Err(usage(format!("{key}={value}: use an absolute path")))
    }
}

/// Returns the user's configuration directory, as the XDG specification defines it.
fn config_home() -> Option<PathBuf> {
    match std::env::var_os("XDG_CONFIG_HOME") {
        Some(dir) if !dir.is_empty() => Some(dir.into()),
        _ => Some(std::env::home_dir()?.join(".config")),
    }
}

impl RcloneSettings {
    fn new(remote: &str, path: &str, url_form: &str) -> Result<Self> {
        let path = path.trim_end_matches('/');
        let mut parts = path.strip_prefix('/').unwrap_or(path).split('/');

        // Brackets are reserved because rclone's download route encloses the remote in them.
        let is_reserved = |c: char| c.is_control() || "[]\\".contains(c);
        let has_invalid_part = parts.any(|part| matches!(part, "" | "." | ".."));
        if has_invalid_part || path.contains(is_reserved) || path.len() > PATH_MAX {
            return Err(usage(format!(
                "specify a dedicated folder, without brackets: write {url_form}"
            )));
        }

        Ok(Self {
            remote: remote.to_owned(),
            path: path.to_owned(),
            account: None,
            program: None,
            config: None,
            durable: false,
            pack_size: pack::BYTES,
        })
    }

    pub(super) fn of(url: &Url) -> Result<Self> {
        let Address { host: remote, path } = Address::parse(url, USAGE)?;
        // Only a name is allowed. A connection string can hold secrets and run programs.
        let is_name = remote.chars().all(|c| c.is_alphanumeric() || "_-.+@ ".contains(c));
        if remote.is_empty() || !is_name || remote.starts_with(['-', ' ']) {
            return Err(usage(format!("write {USAGE}, with a name from `rclone listremotes`")));
        }
        Self::new(&remote, path.strip_prefix('/').unwrap_or(&path), USAGE)
    }

    pub(super) fn of_drive(url: &Url) -> Result<Self> {
        let Address { host, path } = Address::parse(url, DRIVE_USAGE)?;
        let settings =
            Self::new(DRIVE_REMOTE, (host + &path).trim_start_matches('/'), DRIVE_USAGE)?;
        Ok(Self { account: Some("default".into()), pack_size: DRIVE_PACK_SIZE, ..settings })
    }

    pub(super) fn set(&mut self, key: &str, value: &str) -> Option<Result<()>> {
        let is_name = value.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
        Some(match key {
            "program" => parse_absolute_path(key, value).map(|path| self.program = Some(path)),
            "config" => parse_absolute_path(key, value).map(|path| self.config = Some(path)),
            "durable" => flag(key, value).map(|enabled| self.durable = enabled),
            "account" if is_name && !value.is_empty() => {
                self.account = Some(value.to_owned());
                Ok(())
            }
            "account" => Err(usage("account= must consist of letters, digits, - and _")),
            pack::PACK_SIZE => pack::size(value).map(|size| self.pack_size = size),
            _ => return None,
        })
    }

    /// Returns the backend's folder in rclone's notation.
    pub(super) fn fs(&self) -> String {
        format!("{}:{}", self.remote, self.path)
    }

    pub(super) fn location(&self) -> String {
        match self.account.as_deref() {
            None => format!("rclone://{}/{}", self.remote, self.path),
            Some("default") => format!("gdrive://{}", self.path),
            Some(account) => format!("gdrive://{}?account={account}", self.path),
        }
    }

    /// Returns the default backend ID.
    pub(super) fn slug(&self) -> &str {
        if self.account.is_some() { "gdrive" } else { &self.remote }
    }

    /// Returns the default failure domain: the remote, or the Drive account.
    pub(super) fn domain(&self) -> String {
        match &self.account {
            Some(account) => format!("gdrive:{account}"),
            None => format!("rclone:{}", self.remote),
        }
    }

    /// Returns how to run rclone. Each Drive account has a configuration file of its own.
    pub(super) fn launcher(&self) -> Result<Launcher, BackendError> {
        let mut config = self.config.clone();
        if config.is_none()
            && let Some(account) = &self.account
        {
            let dir = config_home().ok_or_else(|| {
                let text = "the user has no home directory: name the file of the Drive sign-in \
                            with config=";
                BackendError::new(ErrorKind::Invalid, text)
            })?;
            config = Some(dir.join(format!("cairn/gdrive-{account}.conf")));
        }

        Ok(Launcher { program: self.program.clone().unwrap_or_else(|| "rclone".into()), config })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::BackendSpec;

    #[test]
    fn url_names_the_remote_and_path() {
        for (url, fs) in [
            ("rclone://Box/backups/cairn/", "Box:backups/cairn"),
            ("rclone://my%20nas//srv/Lab%20Data", "my nas:/srv/Lab Data"),
        ] {
            assert_eq!(RcloneSettings::of(&url.parse().unwrap()).unwrap().fs(), fs);
        }

        let drive = RcloneSettings::of_drive(&"gdrive://Backups/cairn".parse().unwrap()).unwrap();
        assert_eq!(drive.fs(), "drive:Backups/cairn");

        let spec = |url| BackendSpec::parse(url, &[]).unwrap();
        assert!(!spec("gdrive://a").is_same_location(&spec("gdrive://a?account=work")));
        assert_eq!(spec("rclone://a/b?program=/x&config=/y").without_auth().url, "rclone://a/b");
    }

    #[test]
    fn invalid_url_gives_hint() {
        for (url, hint) in [
            ("rclone://remote", "dedicated folder"),
            ("rclone://remote/a%5Db", "without brackets"),
            ("rclone://a,ssh=x/b", "rclone listremotes"),
            ("rclone://%3Alocal/b", "rclone listremotes"),
            ("rclone://a/b?program=rclone", "absolute path"),
            ("gdrive://", "gdrive://FOLDER"),
            ("gdrive://a?account=../x", "letters"),
        ] {
            let message = BackendSpec::parse(url, &[]).unwrap_err().to_string();
            assert!(message.contains(hint), "{url}: {message}");
        }
    }
}

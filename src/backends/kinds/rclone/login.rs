//! Signs in to Google Drive with the user's own OAuth client. rclone runs the authorization.

use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde::Deserialize;

use super::process::Launcher;
use super::settings::{DRIVE_REMOTE, DRIVE_USAGE, RcloneSettings};
use crate::error::{BackendError, ErrorKind};
use crate::open::parse;
use crate::spec::BackendSpec;

/// The file that Google's console offers for download.
#[derive(Deserialize)]
struct ClientFile {
    installed: OauthClient,
}

#[derive(Deserialize)]
struct OauthClient {
    client_id: String,
    client_secret: String,
}

/// The sign-in of the account that a `gdrive://` URL names.
pub struct DriveLogin {
    /// The rclone executable.
    program: PathBuf,
    /// The rclone configuration file that stores the OAuth client and its token.
    config: PathBuf,
}

fn invalid(message: String) -> BackendError {
    BackendError::new(ErrorKind::Invalid, message)
}

/// Returns a function that converts an I/O error to a backend error that names `path`.
fn io_error_at(path: &Path) -> impl Fn(std::io::Error) -> BackendError {
    move |error| invalid(format!("{}: {error}", path.display()))
}

impl DriveLogin {
    pub fn of(spec: &BackendSpec) -> Result<Self, BackendError> {
        let parsed = parse(&spec.url).map_err(|error| invalid(error.to_string()))?;
        let settings = parsed.config.downcast_ref::<RcloneSettings>();
        if let Some(settings) = settings
            && settings.account.is_some()
            && let Launcher { program, config: Some(config) } = settings.launcher()?
        {
            return Ok(Self { program, config });
        }
        Err(invalid(format!("only Google Drive needs a sign-in: write {DRIVE_USAGE}")))
    }

    /// Returns the file that stores the sign-in.
    pub fn file(&self) -> &Path {
        &self.config
    }

    /// Returns the rclone configuration with which to sign in: a new one for the OAuth client in
    /// `client_file`, or else the stored one.
    fn initial_config(&self, client_file: Option<&Path>) -> Result<String, BackendError> {
        let Some(path) = client_file else {
            return std::fs::read_to_string(&self.config).map_err(io_error_at(&self.config));
        };
        let json = std::fs::read(path).map_err(io_error_at(path))?;
        new_config(&json).ok_or_else(|| {
            invalid(format!(
                "{} is not the JSON file of an OAuth client of the type \"Desktop app\"",
                path.display()
            ))
        })
    }

    /// Lets the user authorize the client in a browser, and stores the token. Without
    /// `client_file`, uses the client of the stored sign-in.
    ///
    /// rclone writes the token to a draft of the configuration, so that the stored sign-in is
    /// replaced only on success.
    pub fn run(&self, client_file: Option<&Path>) -> Result<(), BackendError> {
        let text = self.initial_config(client_file)?;

        let dir = self.config.parent().unwrap_or(Path::new("/"));
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(io_error_at(dir))?;
        let mut draft = tempfile::NamedTempFile::new_in(dir).map_err(io_error_at(dir))?;
        draft.write_all(text.as_bytes()).map_err(io_error_at(dir))?;
        let launcher =
            Launcher { program: self.program.clone(), config: Some(draft.path().into()) };
        let mut command = launcher.command();
        command.args(["config", "reconnect", "--auto-confirm", &format!("{DRIVE_REMOTE}:")]);

        let status =
            command.stdout(Stdio::null()).status().map_err(|error| launcher.spawn_error(&error))?;
        let new_text = std::fs::read_to_string(draft.path()).map_err(io_error_at(dir))?;
        if !status.success() || !new_text.contains("refresh_token") {
            let text =
                "the sign-in did not complete, so nothing was changed; see the messages above";
            return Err(BackendError::new(ErrorKind::Denied, text));
        }
        cairnfs_base::runtime::replace_file(&self.config, new_text.as_bytes(), 0o600)
            .map_err(io_error_at(&self.config))
    }
}

/// Returns rclone's configuration for the OAuth client in `client_file`, or `None` if that file is
/// malformed. The `drive.file` scope gives access only to the files that the client creates.
fn new_config(client_file: &[u8]) -> Option<String> {
    let OauthClient { client_id, client_secret } =
        serde_json::from_slice::<ClientFile>(client_file).ok()?.installed;
    let is_word = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_graphic());
    if !is_word(&client_id) || !is_word(&client_secret) {
        return None;
    }

    Some(format!(
        "[{DRIVE_REMOTE}]\ntype = drive\nscope = drive.file\nclient_id = {client_id}\n\
         client_secret = {client_secret}\n"
    ))
}

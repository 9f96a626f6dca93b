//! `cairn backend login`: the guided sign-in to Google Drive.

use std::io::IsTerminal;
use std::path::PathBuf;

use cairnfs_backends::{BackendSpec, DriveLogin, ErrorKind};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::input::path::parse_path;
use serde::Serialize;

use crate::cli::output::Output;

const OAUTH_CLIENT_STEPS: &str = "\
Cairn signs in with an OAuth client of your own. To create one:
  1. Create a project at https://console.cloud.google.com and enable the Google Drive API for it.
  2. Under Google Auth Platform, set the audience to External and publish the app. While it is in
     testing, Google ends the sign-in after a week.
  3. Create a client of the type \"Desktop app\", and download its JSON file.
Keep the project: Drive shows Cairn's files only to the project that created them.";

#[derive(Serialize)]
struct SignedIn {
    config: PathBuf,
}

/// Signs in to the Google Drive at `url`. `client` is the JSON file of the user's OAuth client,
/// which is asked for if it is missing and there has been no earlier sign-in.
pub(super) fn login(url: &str, client: Option<PathBuf>, output: &Output) -> Result<()> {
    let spec = BackendSpec::parse(url, &[]).map_err(usage)?;
    let login = DriveLogin::of(&spec).map_err(usage)?;
    let client = match client {
        None if !login.file().exists() => Some(ask_for_client()?),
        client => client,
    };

    output.note(
        "open the link below in a browser on this machine; on a server, connect with `ssh -L \
         53682:127.0.0.1:53682` first",
    );
    login.run(client.as_deref()).map_err(|error| match error.kind {
        ErrorKind::Invalid => usage(error),
        _ => failed(error),
    })?;

    let config = login.file().to_owned();
    let lines = [
        format!("Signed in. The token is in {}.", config.display()),
        "Next, add the backend, or reconnect it with `cairn backend recover`:".to_owned(),
        format!("  cairn backend add '{}'", spec.url.replace('\'', "%27")),
    ];
    output.lines(&SignedIn { config }, &lines);
    Ok(())
}

fn ask_for_client() -> Result<PathBuf> {
    if !std::io::stdin().is_terminal() {
        let problem = format!("no OAuth client was given\n{OAUTH_CLIENT_STEPS}");
        return Err(usage(problem).with_hint("pass its file with --client"));
    }

    eprint!("{OAUTH_CLIENT_STEPS}\n\nPath of the JSON file: ");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    parse_path(line.trim()).map_err(usage)
}

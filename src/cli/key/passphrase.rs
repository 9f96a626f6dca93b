//! Obtains a passphrase or a key from a file, a command, the environment or a prompt.
//!
//! The volume's encryption key is stored in slots. Each slot holds the key wrapped for one
//! passphrase, recovery key or age key, and any of them unlocks the backends.

use std::cell::OnceCell;
use std::io::IsTerminal;
use std::path::PathBuf;

use cairnfs_backends::encryption::credential::Credential;
use cairnfs_backends::encryption::passphrase::Passphrase;
use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::Secret;
use cairnfs_base::types::error::{Result, failed, usage};
use clap::Args;

use crate::cli::output::print_stderr;

const HEADING: &str = "Encryption";
/// A typed passphrase with fewer characters gets a warning.
const SHORT_PASSPHRASE_CHARS: usize = 12;

#[derive(Debug, Default, Args)]
pub(crate) struct PassphraseOptions {
    #[arg(
        long,
        value_name = "FILE",
        help_heading = HEADING,
        help = "File whose first line is the passphrase [default: $CAIRN_PASSPHRASE, then a prompt]"
    )]
    passphrase_file: Option<PathBuf>,
    /// Shell command that prints the passphrase.
    #[arg(long, value_name = "COMMAND", help_heading = HEADING, conflicts_with = "passphrase_file")]
    passphrase_command: Option<String>,
}

/// Asks for a passphrase without echo. Returns `None` without a terminal, or if the answer is
/// empty.
fn prompt(text: &str) -> Result<Option<Passphrase>> {
    if !std::io::stdin().is_terminal() {
        return Ok(None);
    }
    let answer = rpassword::prompt_password(text);
    let answer = answer.map_err(|error| failed(format!("cannot read the passphrase: {error}")))?;
    Ok(Passphrase::first_line(answer.trim_end()).ok())
}

/// Asks twice for a new passphrase. Returns `None` without a terminal, or if the answer is empty.
pub(in crate::cli) fn prompt_for_new(text: &str) -> Result<Option<Secret>> {
    let Some(first) = prompt(text)? else { return Ok(None) };
    if first.given().chars().count() < SHORT_PASSPHRASE_CHARS {
        print_stderr(
            "cairn: warning: anyone who can read the storage can guess a passphrase this short; \
             press Ctrl-C to choose a longer one",
        );
    }

    if prompt("Repeat it: ")?.is_none_or(|second| second.given() != first.given()) {
        return Err(usage("the passphrases differ; nothing was changed"));
    }
    first.for_new_key().map(Some).map_err(usage)
}

impl PassphraseOptions {
    /// Returns the passphrase that an option or the environment supplies, without prompting.
    fn configured(&self) -> Result<Option<Passphrase>> {
        let source = self.passphrase_file.clone().map(SecretSource::File);
        let source = source.or_else(|| self.passphrase_command.clone().map(SecretSource::Command));
        match source {
            Some(source) => Passphrase::read(&source).map(Some).map_err(usage),
            None => Passphrase::in_environment().map_err(usage),
        }
    }

    /// Returns the passphrase for a new slot. A prompt asks twice.
    pub fn new_passphrase(&self) -> Result<Secret> {
        if let Some(passphrase) = self.configured()? {
            return passphrase.for_new_key().map_err(usage);
        }

        prompt_for_new("New passphrase for the encrypted backends: ")?.ok_or_else(|| {
            usage("encryption needs a passphrase").with_hint(
                "set CAIRN_PASSPHRASE, CAIRN_PASSPHRASE_FILE or CAIRN_PASSPHRASE_COMMAND, or use \
                 an age key: `cairn key add --recipient age1...`",
            )
        })
    }
}

/// The options of a command that opens an existing slot.
#[derive(Debug, Default, Args)]
pub(crate) struct UnlockOptions {
    #[command(flatten)]
    passphrase: PassphraseOptions,
    /// File with the recovery key, or with an age private key that has a slot.
    #[arg(long, value_name = "FILE", help_heading = HEADING, conflicts_with_all = ["passphrase_file", "passphrase_command"])]
    identity: Option<PathBuf>,
    #[arg(skip)]
    answer: OnceCell<Option<Credential>>,
}

impl UnlockOptions {
    /// Returns the credential, if the user has one. Prompts at most once.
    pub fn credential(&self) -> Result<Option<Credential>> {
        if let Some(answer) = self.answer.get() {
            return Ok(answer.clone());
        }

        let credential = match (&self.identity, self.passphrase.configured()) {
            (Some(path), _) => Some(Credential::identity_file(path)),
            (None, Ok(None)) => prompt("Passphrase or recovery key: ")?.map(Credential::typed),
            (None, configured) => configured?.map(Credential::typed),
        };
        let credential = credential.transpose().map_err(usage)?;
        Ok(self.answer.get_or_init(|| credential).clone())
    }
}

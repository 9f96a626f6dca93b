//! Sends changes of the keyring to the volume's writer, and creates the first keys.

use std::path::Path;

use cairnfs_backends::encryption::key_store::{KeyEdit, KeyStore};
use cairnfs_backends::encryption::keyring::NewSlot;
use cairnfs_backends::{BackendSpec, is_public};
use cairnfs_base::types::Secret;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_volume::backend::keys::{key_failure, key_files};
use cairnfs_volume::config::Settings;
use cairnfs_volume::create::prepare_folder;
use cairnfs_volume::identity::Identity;
use cairnfs_volume::protocol::operations::backend::keys::EditKeys;

use super::passphrase::PassphraseOptions;
use crate::cli::client::Target;
use crate::cli::output::{Output, print_stderr, shell_word};
use crate::daemon::has_joined;

/// Prints a recovery key to standard error, also in JSON mode.
fn print_recovery_key(key: &Secret) {
    print_stderr(format_args!(
        "cairn: this is the recovery key of the encrypted backends. It is shown only once:\n\n  \
         {}\n\nKeep it away from this machine. If you lose this machine, and also this key and \
         every passphrase,\nnobody can ever read the encrypted backends again.",
        key.expose()
    ));
}

/// Fails if an encrypted backend has keys, or may have. The volume has then lost its keyring, and a
/// new one could not decrypt the existing data.
pub(super) fn refuse_second_keyring(dir: &Path) -> Result<()> {
    let config = Settings::load(dir).map_err(usage)?;
    let may_have_keys = |spec: &&BackendSpec| !key_files(spec).is_ok_and(|files| files.is_empty());
    match config.backends.iter().filter(|spec| spec.is_encrypted()).find(may_have_keys) {
        Some(spec) => Err(usage(format!(
            "backend \"{}\" is encrypted, but this volume lacks its keys; run `cairn key unlock`",
            spec.id
        ))),
        None => Ok(()),
    }
}

/// Has the writer change the keyring. A volume that has no encrypted backend and is in no cluster
/// is changed directly.
pub(super) fn edit_keys(target: &Target, edit: KeyEdit, output: &Output) -> Result<()> {
    let dir = target.volume();
    let config = Settings::load(dir).map_err(usage)?;
    if !has_joined(dir) && !config.backends.iter().any(BackendSpec::is_encrypted) {
        return KeyStore::of_volume(dir).apply(&edit).map_err(key_failure);
    }

    for node in target.call(&EditKeys { edit }, output)?.outdated_nodes {
        output.note(&format!(
            "node \"{node}\" did not respond; it gets the keys once it reaches the leader"
        ));
    }
    Ok(())
}

/// A change to the keyring, with the recovery key that it generates, if any.
pub(super) struct KeyChange {
    pub edit: KeyEdit,
    /// It is shown to the user once the edit has been applied.
    pub recovery_key: Option<Secret>,
}

impl KeyChange {
    /// Stores the edit with `apply`, and only then prints the recovery key.
    pub fn commit(self, apply: impl FnOnce(KeyEdit) -> Result<()>) -> Result<()> {
        apply(self.edit)?;
        if let Some(key) = &self.recovery_key {
            print_recovery_key(key);
        }
        Ok(())
    }
}

/// Returns the change that creates a keyring with a recovery key and `slot`.
pub(super) fn first_keys(post_quantum: bool, slot: Option<NewSlot>) -> Result<KeyChange> {
    let (recovery, key) = NewSlot::recovery("", post_quantum).map_err(key_failure)?;
    let slots = std::iter::once(recovery).chain(slot).collect();
    Ok(KeyChange { edit: KeyEdit::Create { post_quantum, slots }, recovery_key: Some(key) })
}

/// Like [`ensure_keys`], for a volume that may be mounted.
pub(crate) fn ensure_keys_of<'u>(
    target: &Target,
    urls: impl IntoIterator<Item = &'u String>,
    output: &Output,
) -> Result<()> {
    create_if_needed(target.volume(), urls, |edit| edit_keys(target, edit, output))
}

/// Creates the keyring if one of `urls` is the volume's first encrypted backend. `dir` need not be
/// a volume yet.
pub(crate) fn ensure_keys<'u>(
    dir: &Path,
    urls: impl IntoIterator<Item = &'u String>,
) -> Result<()> {
    create_if_needed(dir, urls, |edit| KeyStore::of_volume(dir).apply(&edit).map_err(key_failure))
}

/// Creates the first keys if `urls` has an encrypted backend and the volume has no keyring. `apply`
/// stores them. The recovery key is printed only after that has succeeded.
fn create_if_needed<'u>(
    dir: &Path,
    urls: impl IntoIterator<Item = &'u String>,
    apply: impl FnOnce(KeyEdit) -> Result<()>,
) -> Result<()> {
    // The command itself reports an invalid URL.
    let specs = urls.into_iter().filter_map(|url| BackendSpec::parse(url, &[]).ok());
    let specs: Vec<_> = specs.filter(BackendSpec::is_encrypted).collect();
    let keys = KeyStore::of_volume(dir);
    if specs.is_empty() || keys.exists() {
        return Ok(());
    }

    let is_volume = Identity::exists(dir);
    if is_volume {
        refuse_second_keyring(dir)?;
    }

    // An error is ignored here, because a backend that has yet to be created cannot be opened.
    let has_keys = |spec: &&BackendSpec| key_files(spec).is_ok_and(|files| !files.is_empty());
    if let Some(spec) = specs.iter().find(has_keys) {
        let url = shell_word(&spec.url);
        return Err(usage(format!("{url} already holds an encrypted volume")).with_hint(format!(
            "to get it back, run `cairn recover --from {url}`; if it is this volume's, run `cairn \
             key unlock --from {url}`"
        )));
    }

    let passphrase = PassphraseOptions::default().new_passphrase()?;
    if !is_volume {
        prepare_folder(dir)?;
    }

    let post_quantum = specs.iter().all(|spec| is_public(&spec.url));
    let slot = NewSlot::passphrase(&passphrase, "", post_quantum).map_err(key_failure)?;
    first_keys(post_quantum, Some(slot))?.commit(apply)
}
